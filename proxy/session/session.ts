/**
 * One client's session, in every mode. It cuts the client's bytes into messages, ignores those that
 * PostgreSQL would ignore, and gives the others to its `RequestHandler`, which asks the servers. The session
 * uses no socket: it writes to sinks, and is told of received bytes and lost connections.
 *
 * An exception in a session ends only this session, and its client gets an "internal error".
 */

import { CanceledWhileWaiting, type PgpoolError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Leaves, StatementFacts } from "../../core/sql/analysis/facts.ts";
import { type Holdings, holding, onAllNodes } from "../../core/sql/analysis/holdings.ts";
import { leavesOfHoldings } from "../../core/sql/analysis/left_in_session.ts";
import { errorResponse, toErrorResponse } from "../../core/wire/backend.ts";
import type { RequestRelay } from "./forwarding/fast_path/request_relay.ts";
import { ForwardedRequests } from "./forwarding/forwarded_requests.ts";
import { ClientStream } from "./handler/client_stream.ts";
import { internalError } from "./handler/guarded.ts";
import { startIdleTimers, stopIdleTimers } from "./handler/idle_timeouts.ts";
import type { Observer, SessionEnd, SessionPorts } from "./handler/ports.ts";
import type { HandledSession, RequestHandler, SessionOptions } from "./handler/request_handler.ts";
import type { ByteSink, NodeLink } from "./protocol/due_response.ts";
import { holdingsAfter } from "./protocol/effects.ts";
import { ReplicatedRequests } from "./replication/replicated_requests.ts";
import type { SessionRouter } from "./routing/router.ts";

export const cancelledWithoutPrimary = new CanceledWhileWaiting("a DB node that takes writes");
const failedEnd: SessionEnd = { kind: "broken", why: "internal error" };

/** CopyData, CopyDone, CopyFail, Flush, Sync, Terminate. */
const copyTypes: readonly number[] = [0x64, 0x63, 0x66, 0x48, 0x53, 0x58];

export class Session implements HandledSession {
  relayed: RequestRelay | undefined;
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly stream: ClientStream;
  readonly #requests: RequestHandler;
  #holdings: Holdings;
  /** How the session will end when the nodes have finished what they are doing. */
  #leaving: SessionEnd | undefined;

  constructor(options: SessionOptions) {
    this.ports = options.ports;
    this.router = options.router;
    this.#holdings = options.transparent === true ? holding.other : holding.nothing;
    this.stream = new ClientStream(this, options.wholeSizeMax);
    const { replication } = options;
    this.#requests =
      replication === undefined
        ? new ForwardedRequests(this, options)
        : new ReplicatedRequests(this, replication, options);
  }

  /** The handler, which first hears of the requests that were relayed past it. */
  get requests(): RequestHandler {
    this.relayed?.catchUp();
    return this.#requests;
  }

  // ---------------------------------------------------------------- what it tells

  /** By node id. */
  get links(): readonly (NodeLink | undefined)[] {
    return this.requests.links;
  }

  /** The relay does not catch up for this, so it may be in the middle of sending a request. */
  linkTo(node: NodeId): NodeLink | undefined {
    return this.#requests.links[node];
  }

  lacks(node: NodeId): boolean {
    return this.linkTo(node) === undefined;
  }

  get primaryLink(): NodeLink {
    return this.#requests.primaryLink;
  }

  get inTransaction(): boolean {
    if (this.relayed?.bypassesSession === true) return this.relayed.inTransaction;
    return this.router.transaction.isOpen;
  }

  /**
   * Whether the client still waits for answers, also to messages that were not sent on yet, or a server for
   * the rest of a message.
   */
  get busy(): boolean {
    if (this.relayed?.bypassesSession === true) return !this.relayed.isIdle;
    return this.#requests.busy || this.stream.isBusy;
  }

  get ended(): boolean {
    return this.stream.hasEnded;
  }

  /** Whether the client has sent Terminate behind statements that were still running. */
  get hasSaidGoodbye(): boolean {
    return this.#leaving?.kind === "terminate";
  }

  get left(): Leaves {
    return this.ports.leases?.left ?? leavesOfHoldings(this.#holdings);
  }

  /** Whether the session can continue on a new connection without losing anything. */
  get leftNothing(): boolean {
    return this.left === "nothing";
  }

  get settingsHeld(): Holdings {
    return this.#holdings & onAllNodes;
  }

  /** The statements that give a new connection all that the session has left, if that is nothing but known settings. */
  get settingStatements(): readonly string[] | undefined {
    return this.left === "settings" ? this.requests.settings?.statements : undefined;
  }

  /** Tells `ports.notes` the last statement of each node, if that was only counted. */
  noteLastStatements(): void {
    this.requests.noteLastStatements?.();
  }

  /** Receives all messages while it is set. */
  get observer(): Observer | undefined {
    return this.stream.observer;
  }
  set observer(observer: Observer | undefined) {
    this.requests.observer = observer;
    this.stream.observer = observer;
  }

  // ---------------------------------------------------------------- the client

  fromClient(chunk: Uint8Array): void {
    try {
      if (this.relayed?.fromClient(chunk) === true) return;
      this.relayed?.catchUp();
      this.stream.receive(chunk);
    } catch (error) {
      this.fail(error);
    }
  }

  /** The client's socket has sent all waiting bytes. */
  clientDrained(): void {
    this.run(() => this.requests.clientDrained());
  }

  /** Sends the client a message that answers nothing, such as a notice. */
  aside(frame: Uint8Array): void {
    this.run(() => this.requests.aside(frame));
  }

  /**
   * Handles one message. Returns false when it must wait. `isWhole` is false for a long message whose end has
   * not been received yet.
   */
  message(type: number, bytes: Uint8Array, at: number, end: number, isWhole: boolean): boolean {
    const { requests } = this;
    const { expects } = requests;
    if (expects !== "request") {
      if (expects === "nothing") return false;
      if (expects === "sync" && type !== 0x53 && type !== 0x58) {
        requests.skipped?.(bytes, at, end);
        return true;
      }
      if (expects === "data" && !copyTypes.includes(type)) return requests.misplaced(type, at, end);
    }
    switch (type) {
      case 0x51: // Query
        return requests.query(bytes, at, end, isWhole);
      case 0x50: // Parse
        return requests.parse(bytes, at, end, isWhole);
      case 0x42: // Bind
        return requests.bind(bytes, at, end, isWhole);
      case 0x44: // Describe
        return requests.describe(bytes, at, end);
      case 0x45: // Execute
        return requests.execute(bytes, at, end);
      case 0x43: // Close
        return requests.close(bytes, at, end);
      case 0x53: // Sync
        return requests.sync(bytes, at, end);
      case 0x48: // Flush
        return requests.flushMessage(bytes, at, end);
      case 0x64: // CopyData
        requests.copyData(bytes, at, end);
        return true;
      case 0x63: // CopyDone
      case 0x66: // CopyFail
        requests.copyEnd(bytes, at, end);
        return true;
      case 0x46: // FunctionCall
        return requests.functionCall(bytes, at, end);
      case 0x58: // Terminate
        return requests.terminate();
      default:
        return this.violation(`invalid frontend message type ${type}`);
    }
  }

  /**
   * Makes a statement fail that waits for a node and was sent to no server, with this error or that of a
   * cancel request. Returns whether one was waiting. The session ends when later requests would run without their BEGIN.
   */
  cancelWaiting(error: PgpoolError = cancelledWithoutPrimary): boolean {
    const type = this.run(() => this.stream.waitingType);
    if (type === undefined) return false;
    const begin = this.run(() => this.stream.waitingBegin);
    if (begin === "followed" || (begin === "alone" && this.ports.isHeld === true)) {
      this.end({ kind: "broken", why: error.message }, toErrorResponse(error, "FATAL"));
      return true;
    }
    const response = toErrorResponse(error);
    const wasWaiting = this.run(() => this.requests.refuseWaiting?.(type, response)) === true;
    if (wasWaiting) this.run(() => this.stream.goOn());
    return wasWaiting;
  }

  // ---------------------------------------------------------------- the nodes

  fromNode(link: NodeLink, chunk: Uint8Array): void {
    try {
      if (this.relayed?.fromNode(link, chunk) === true) return;
      if (!this.ended) this.requests.fromNode(link, chunk);
    } catch (error) {
      this.fail(error);
    }
  }

  /** A node accepts bytes again. */
  nodeDrained(): void {
    this.run(() => this.stream.nodeDrained());
  }

  /** The connection to the node was lost. */
  nodeLost(link: NodeLink, message: string): void {
    if (this.#uses(link)) this.run(() => this.requests.nodeLost(link, message));
  }

  /**
   * An operator has detached a node, which may finish what it is doing for this session. `atLeisure`: the
   * session uses the node until its transaction has ended, and as long as only that server has something of
   * the session.
   */
  retire(link: NodeLink, atLeisure = false): void {
    if (this.#uses(link)) this.run(() => this.requests.retire(link, atLeisure));
  }

  /**
   * The result of `saidGoodbye`: when the server is still running, only this session was terminated, and
   * ends.
   */
  verdict(link: NodeLink, isAlive: boolean): void {
    if (this.#uses(link)) this.run(() => this.requests.verdict(link, isAlive));
  }

  #uses(link: NodeLink): boolean {
    return !this.ended && this.links[link.id] === link;
  }

  /** The state of the cluster has changed. A statement that waits for a primary may continue. */
  nodesChanged(): void {
    try {
      if (!this.ended) this.requests.nodesChanged();
    } catch (error) {
      this.fail(error);
    }
  }

  /** Gives the session a new connection to a node without one. `nodesChanged` must follow. */
  adopt(id: NodeId, sink: ByteSink): NodeLink {
    return this.requests.adopt(id, sink);
  }

  /**
   * The connection to this node serves other clients until `SessionPorts.leases` asks for one again. Returns
   * whether the session has prepared statements there.
   */
  released(link: NodeLink): boolean {
    try {
      return this.requests.released?.(link) ?? true;
    } catch (error) {
      this.fail(error);
      return true;
    }
  }

  /** pgpool has run a simple query there by itself, for which PostgreSQL forgets the unnamed statement. */
  queried(link: NodeLink): void {
    this.run(() => this.requests.queried?.(link));
  }

  /** A second has passed. */
  tick(): void {
    if (this.#requests.tick !== undefined) this.run(() => this.requests.tick?.());
  }

  /** Called once a second. `isHeard`: the client has sent something since the last call. */
  adjustIdleTimers(isHeard: boolean): void {
    const { relayed } = this;
    // The timer of a server is right while no other one has the transaction.
    if (this.ended || (relayed?.bypassesSession === true && !relayed.isOnBoth)) return;
    // A node that hangs may never answer the Sync, which is no work of the client.
    if (this.#idleTimers === "restarted" && !isHeard) return;
    if (this.#idleTimers === "restarted") this.#idleTimers = "running";
    if (this.busy || (isHeard && this.inTransaction)) {
      const stop = () => stopIdleTimers(this.#requests, this.stream.isMidMessage);
      if (this.run(stop) === true) this.#idleTimers = "stopped";
    } else if (this.#idleTimers === "stopped" && this.run(() => startIdleTimers(this.#requests)))
      this.#idleTimers = "restarted";
  }
  #idleTimers: "running" | "stopped" | "restarted" = "running";

  // ---------------------------------------------------------------- what its handler tells

  noteLeft(facts: StatementFacts): void {
    this.#holdings = holdingsAfter(this.#holdings, facts);
  }

  noteCommitted({ holdings }: StatementFacts): void {
    this.#holdings &= ~holdings.releases;
  }

  answered(): void {
    const end = this.#leaving;
    // A COPY still gets the data that the client sent before it left.
    if (end === undefined || this.requests.expects === "data") this.stream.goOn();
    if (end !== undefined && this.requests.expects !== "nothing") this.finish(end);
  }

  // ---------------------------------------------------------------- the end

  violation(message: string): true {
    const error = errorResponse({ severity: "FATAL", code: "08P01", message });
    this.end({ kind: "broken", why: message }, error);
    return true;
  }

  end(end: SessionEnd, error?: Uint8Array): void {
    if (this.ended) return;
    this.run(() => {
      if (this.requests.leave(error)) this.finish(end);
      else this.endLater(end);
    });
  }

  endLater(end: SessionEnd): void {
    this.#leaving ??= end;
  }

  leftInCopy(): true {
    this.finish({ kind: "broken", why: "the client left in the middle of COPY" });
    return true;
  }

  finish(end: SessionEnd): void {
    if (this.ended) return;
    const { requests } = this;
    this.stream.end();
    requests.finished();
    this.ports.ended(end);
  }

  /** Runs a task that belongs to the session, whoever calls it. Undefined when it has failed. */
  run<T>(task: () => T): T | undefined {
    this.guard(() => this.relayed?.catchUp());
    return this.guard(task);
  }

  /** The same for a task that needs nothing of what was relayed. */
  guard<T>(task: () => T): T | undefined {
    try {
      return task();
    } catch (error) {
      this.fail(error);
      return undefined;
    }
  }

  /** Like `run`, for asynchronous work, for which the client may wait. */
  follow(work: Promise<void>): void {
    work.catch((error: unknown) => this.fail(error));
  }

  /** A task of the session has thrown this exception. */
  fail(error: unknown): void {
    if (this.#hasFailed) return;
    this.#hasFailed = true;
    this.ports.logError(error);
    this.end(failedEnd, internalError);
    this.ports.ended(failedEnd); // the session may be in no state to say so itself
  }
  #hasFailed = false;
}
