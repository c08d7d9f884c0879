/**
 * A client session, in any mode. Splits input into messages, ignores those that PostgreSQL would,
 * and dispatches the rest to its `RequestHandler`. It owns no sockets: it writes to sinks and is
 * notified of input and lost connections.
 *
 * An exception terminates only this session, with an "internal error" for the client.
 */

import { CanceledWhileWaiting, type PgpoolError } from "../../core/base/errors.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { SessionStateLevel, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { stateLevelOfFlags } from "../../core/sql/analysis/session_effects.ts";
import { type SessionStateFlags, stateFlag } from "../../core/sql/analysis/session_state_flags.ts";
import { errorResponse, toErrorResponse } from "../../core/wire/backend.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { stateFlagsAfter } from "../protocol/effects.ts";
import type { ByteSink, NodeLink } from "../protocol/pending_response.ts";
import { keepingWarnings } from "../protocol/warning_level.ts";
import { countReleased } from "../transport/garbage.ts";
import { ForwardedRequests } from "./forwarding/forwarded_requests.ts";
import type { ForwardingOptions } from "./forwarding/session_parts.ts";
import { ClientStream } from "./handler/client_stream.ts";
import { internalError } from "./handler/guarded.ts";
import { ServerIdleTimers } from "./handler/idle_timeouts.ts";
import type { Observer, SessionEnd, SessionPorts } from "./handler/ports.ts";
import type { HandledSession, Releasable, RequestHandler } from "./handler/request_handler.ts";
import type { NodeWait } from "./native/node_wait.ts";
import { ReplicatedRequests } from "./native/replicated_requests.ts";
import type { SessionRouter } from "./router/router.ts";
import { StatementAdmission } from "./statements/statement_admission.ts";

export const cancelledWithoutPrimary = new CanceledWhileWaiting("a primary node");
const failedEnd: SessionEnd = { kind: "broken", reason: "internal error" };
/** The approximate memory of an idle client. */
const SESSION_BYTES = 10 * 1024;

/** The messages that PostgreSQL accepts during COPY FROM STDIN. */
const copyTypes: readonly number[] = [
  FRONTEND.CopyData,
  FRONTEND.CopyDone,
  FRONTEND.CopyFail,
  FRONTEND.Flush,
  FRONTEND.Sync,
  FRONTEND.Terminate,
];

export class Session implements HandledSession {
  /** Its state may lag until `catchUp`. */
  readonly requests: RequestHandler;
  readonly ports: SessionPorts;
  readonly router: SessionRouter;
  readonly stream: ClientStream;
  readonly admission: StatementAdmission;
  readonly idleTimers = new ServerIdleTimers(this);
  #stateFlags: SessionStateFlags;
  /** How the session will end when the nodes have finished what they are doing. */
  #pendingEnd: SessionEnd | undefined;

  constructor(options: ForwardingOptions) {
    this.ports = options.ports;
    this.router = options.router;
    this.#stateFlags = options.transparent === true ? stateFlag.other : stateFlag.nothing;
    this.admission = new StatementAdmission(options.ports.policies, options.router);
    this.stream = new ClientStream(this, options.messageBudget, options.bufferedSizeMax);
    const { replication } = options;
    this.requests =
      replication === undefined
        ? new ForwardedRequests(this, options)
        : new ReplicatedRequests(this, replication, options);
  }

  // ---------------------------------------------------------------- state

  /** Applies the handler's deferred state, then returns the links by node id. */
  currentLinks(): readonly (NodeLink | undefined)[] {
    this.requests.catchUp();
    return this.requests.links;
  }

  /** Safe while a request is being sent, but the link's queue may lag. */
  linkTo(node: NodeId): NodeLink | undefined {
    return this.requests.links[node];
  }

  lacks(node: NodeId): boolean {
    return this.linkTo(node) === undefined;
  }

  get primaryLink(): NodeLink {
    return this.requests.primaryLink;
  }

  get inTransaction(): boolean {
    return this.requests.inTransaction;
  }

  /**
   * Whether the client awaits a response, even to an unsent message, or a server awaits the rest of
   * a message.
   */
  get busy(): boolean {
    return this.requests.isClientWaiting;
  }

  get releasable(): Releasable {
    return this.requests.releasable;
  }

  /** For deadlock detection. Only a session that replicates can deadlock across nodes. */
  get nodeWait(): NodeWait | undefined {
    return this.requests instanceof ReplicatedRequests ? this.requests.wait : undefined;
  }

  get ended(): boolean {
    return this.stream.hasEnded;
  }

  /** Whether the client sent Terminate while statements were still running. */
  get hasSentTerminate(): boolean {
    return this.#pendingEnd?.kind === "terminate";
  }

  get stateLevel(): SessionStateLevel {
    if (this.router.inferredState?.hasObjects) return "state";
    return this.ports.leases?.state.stateLevel ?? stateLevelOfFlags(this.#stateFlags);
  }

  /** Whether the session can continue on a new connection without losing anything. */
  get hasNoState(): boolean {
    return this.stateLevel === "nothing";
  }

  /**
   * The statements that restore the session state on a new connection, if it consists only of known
   * settings.
   */
  get settingStatements(): readonly string[] | undefined {
    return this.stateLevel === "settings" ? this.requests.settingStatements : undefined;
  }

  /** Reports each node's last statement to `ports.recorder` if it was only counted. */
  recordLastStatements(): void {
    this.requests.recordLastStatements();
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
      this.requests.fromClient(chunk);
      if (this.stream.hasUnhandled) this.idleTimers.onWaiting();
    } catch (error) {
      this.fail(error);
    }
  }

  /** The client's socket has sent all waiting bytes. */
  clientDrained(): void {
    this.run(() => this.requests.clientDrained());
  }

  /** Sends an asynchronous message, such as a notice. */
  sendAsync(frame: Uint8Array): void {
    this.run(() => this.requests.sendAsync(frame));
  }

  /**
   * Handles one message. Returns false if it must wait. `isComplete` is false for the prefix of a
   * streamed message.
   */
  message(type: number, bytes: Uint8Array, at: number, end: number, isComplete: boolean): boolean {
    const { messages } = this.requests;
    const { expects } = messages;
    if (expects !== "request") {
      if (expects === "nothing") return false;
      if (expects === "sync" && type !== FRONTEND.Sync && type !== FRONTEND.Terminate) {
        messages.skipped(bytes, at, end);
        return true;
      }
      if (expects === "data" && !copyTypes.includes(type))
        return messages.unexpectedInCopy(type, at, end);
    }
    if (this.admission.policies.isActive) {
      const error = this.admission.checkMessage(bytes, at, end);
      if (error !== undefined) return messages.rejectStatement(bytes.subarray(at, end), error);
    }
    switch (type) {
      case FRONTEND.Query:
        return messages.query(bytes, at, end, isComplete);
      case FRONTEND.Parse:
        return messages.parse(bytes, at, end, isComplete);
      case FRONTEND.Bind:
        return messages.bind(bytes, at, end, isComplete);
      case FRONTEND.Describe:
        return messages.describe(bytes, at, end);
      case FRONTEND.Execute:
        return messages.execute(bytes, at, end);
      case FRONTEND.Close:
        return messages.close(bytes, at, end);
      case FRONTEND.Sync:
        return messages.sync(bytes, at, end);
      case FRONTEND.Flush:
        return messages.flushMessage(bytes, at, end);
      case FRONTEND.CopyData:
        messages.copyData(bytes, at, end);
        return true;
      case FRONTEND.CopyDone:
      case FRONTEND.CopyFail:
        messages.copyEnd(bytes, at, end);
        return true;
      case FRONTEND.FunctionCall:
        return messages.functionCall(bytes, at, end);
      case FRONTEND.Terminate:
        return messages.terminate();
      default:
        return this.protocolViolation(`invalid frontend message type ${type}`);
    }
  }

  /** Whether a policy now rejects the statement that waits to be sent. */
  hasBlockedWaiting(): boolean {
    const { admission, stream } = this;
    // `run` returns a request that waits on the fast path to the stream.
    return this.run(() => stream.waiting && admission.recheckMessage(stream.waiting)) !== undefined;
  }

  get standardStrings(): boolean {
    return this.router.standardStrings;
  }

  /** Whether the client is in a transaction block, or pinned. */
  get keepsProcess(): boolean {
    return (
      this.router.transaction.status !== "I" || this.ports.leases?.state.stateLevel === "state"
    );
  }

  rewrite(bytes: Uint8Array, at: number, end: number): Uint8Array | undefined {
    const { ports, router } = this;
    const rewritten = ports.ownPid?.rewrite(bytes, at, end, this);
    if (rewritten !== undefined || ports.needsWarnings !== true) return rewritten;
    return keepingWarnings(bytes.subarray(at, end), router);
  }

  /**
   * Fails an unsent statement that is waiting for a node, by default as cancelled. Returns whether
   * there was one.
   */
  cancelWaiting(error: PgpoolError = cancelledWithoutPrimary): boolean {
    const type = this.run(() => this.stream.waitingType);
    if (type === undefined) return false;
    const response = toErrorResponse(error);
    const wasWaiting = this.run(() => this.requests.rejectWaiting(type, response)) === true;
    if (wasWaiting) this.run(() => this.stream.resume());
    return wasWaiting;
  }

  // ---------------------------------------------------------------- the nodes

  fromNode(link: NodeLink, chunk: Uint8Array): void {
    try {
      this.requests.fromNode(link, chunk);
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
   * Stops using a detached node once its current work is done. `graceful`: also waits until the
   * transaction has ended and no session state depends on that server.
   */
  retire(link: NodeLink, graceful = false): void {
    if (this.#uses(link)) this.run(() => this.requests.retire(link, graceful));
  }

  /**
   * The result of `checkShutdown`. If the server is still running, only this backend was
   * terminated, so the session terminates too.
   */
  onShutdownChecked(link: NodeLink, isAlive: boolean): void {
    if (this.#uses(link)) this.run(() => this.requests.onShutdownChecked(link, isAlive));
  }

  #uses(link: NodeLink): boolean {
    return !this.ended && this.linkTo(link.id) === link;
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

  /** Returns whether the waiting request was sent. Otherwise `nodesChanged` must follow. */
  connectionAcquired(node: ByteSink): boolean {
    return this.requests.connectionAcquired(node);
  }

  /**
   * Called when the connection is released to the pool. Returns whether the session has prepared
   * statements on it.
   */
  released(link: NodeLink): boolean {
    try {
      return this.requests.released(link);
    } catch (error) {
      this.fail(error);
      return true;
    }
  }

  /** An internal simple query destroyed the unnamed statement on this node. */
  onInternalQuery(link: NodeLink): void {
    this.run(() => this.requests.onInternalQuery(link));
  }

  /** Called once a second. */
  tick(): void {
    try {
      this.requests.tick();
    } catch (error) {
      this.fail(error);
    }
  }

  // ---------------------------------------------------------------- handler callbacks

  recordState(analysis: StatementAnalysis): void {
    this.#stateFlags = stateFlagsAfter(this.#stateFlags, analysis);
  }

  onCommitted({ stateFlags }: StatementAnalysis): void {
    this.#stateFlags &= ~stateFlags.releases;
  }

  onIdle(): void {
    const end = this.#pendingEnd;
    // A COPY still gets the data that the client sent before it left.
    if (end === undefined || this.requests.messages.expects === "data") this.stream.resume();
    if (end !== undefined && this.requests.messages.expects !== "nothing") this.finish(end);
  }

  // ---------------------------------------------------------------- termination

  protocolViolation(message: string): true {
    const error = errorResponse({ severity: "FATAL", code: "08P01", message });
    this.end({ kind: "broken", reason: message }, error);
    return true;
  }

  end(end: SessionEnd, error?: Uint8Array): void {
    if (this.ended) return;
    this.run(() => {
      if (this.requests.prepareToEnd(error)) this.finish(end);
      else this.endLater(end);
    });
  }

  endLater(end: SessionEnd): void {
    this.#pendingEnd ??= end;
  }

  abortCopy(): true {
    this.finish({ kind: "broken", reason: "the client disconnected during COPY" });
    return true;
  }

  finish(end: SessionEnd): void {
    if (this.ended) return;
    this.requests.catchUp();
    this.stream.end();
    this.requests.finished();
    countReleased(SESSION_BYTES + this.router.statements.estimateBytes());
    this.ports.ended(end);
  }

  /**
   * Applies the handler's deferred state and runs a task. An exception terminates only this session.
   * Returns undefined if it throws.
   */
  run<T>(task: () => T): T | undefined {
    this.guard(() => this.requests.catchUp());
    return this.guard(task);
  }

  /** Like `run`, without applying deferred state. */
  guard<T>(task: () => T): T | undefined {
    try {
      return task();
    } catch (error) {
      this.fail(error);
      return undefined;
    }
  }

  /** Like `run`, for asynchronous work, for which the client may wait. */
  guardAsync(work: Promise<void>): void {
    work.catch((error: unknown) => this.fail(error));
  }

  /** Terminates the session after an exception. */
  fail(error: unknown): void {
    if (this.#hasFailed) return;
    this.#hasFailed = true;
    this.ports.logError(error);
    this.end(failedEnd, internalError);
    this.ports.ended(failedEnd); // `end` may have failed before reporting this
  }
  #hasFailed = false;
}
