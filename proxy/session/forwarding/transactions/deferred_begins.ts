/**
 * Defers BEGIN on each node until a statement is routed there. A write-only transaction then needs
 * no standby connection, and a read-only one no primary connection. Used only under transaction
 * pooling.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { ClientTransaction } from "../../../routing/client_transaction.ts";
import { beginsTransaction, isSavepoint } from "../../protocol/effects.ts";
import { flushMessage } from "../../protocol/internal_messages.ts";
import {
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import { endsWithoutChain } from "../../protocol/transaction_ends.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { Outbound } from "../dispatch/outbound.ts";
import { Pipeline } from "../extended/pipeline.ts";
import type { Responses } from "../responses/responses.ts";
import { BeginReplay } from "../responses/subjects.ts";
import { CancelledBegin } from "./cancelled_begin.ts";
import { DeferredBegin } from "./deferred_begin.ts";
import type { ServerNeed } from "./emulated_server.ts";
import { startsPrimaryPipeline } from "./waiting_begin.ts";

interface SessionDeps {
  readonly ports: Ports;
  readonly nodes: { deferred: DeferredBegins | undefined; blockNext(what: "all"): void };
  readonly transaction: ClientTransaction;
  readonly primaryLink: NodeLink;
  readonly responses: Responses;
  readonly out: Outbound;
  readonly cache: object | undefined;
  readonly router: SessionRouter;
  readonly segment: { readonly isOpen: boolean };
  readonly ended: boolean;
  /** Whether the fast path has acknowledged a BEGIN and nothing has followed. */
  readonly hasOnlyFastPathBegin: boolean;
  /** Calls `DeferredBegins.nodesChanged`, unless a client message is waiting. */
  onBeginTimeout(): void;
  nodeLost(link: NodeLink, reason: string): void;
}

interface Leases {
  acquire(links: readonly NodeLink[]): boolean;
  canDeferBegin(node: NodeId): boolean;
  needsFirstStatement?(link: NodeLink): boolean;
  deliverSynthetic(node: NodeId, bytes: Uint8Array): void;
}

interface Ports {
  soon(task: () => void): void;
  readonly leases?: Leases | undefined;
  later?(task: () => void, afterMs: number): void;
}

/** now() is the server's transaction start time, so a BEGIN is deferred for only this long. */
const BEGIN_TIMEOUT_MS = 10;

const QUERY_CANCELED = "57014";
const NOT_BEGUN = "it could not begin the transaction";

/** Whether no internal message before this statement would end the deferred BEGIN's segment. */
function mayFollowBegin(need: ServerNeed): boolean {
  if (typeof need !== "object" || need.multiStatement) return false;
  const { kind } = need.statement;
  return (
    kind === "select" || kind === "write" || kind === "set" || kind === "other" || isSavepoint(need)
  );
}

/** A BEGIN for one node is deferred only while its pool must see the first statement. */
export const defersForPool = (
  { ports }: Pick<SessionDeps, "ports">,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
): boolean =>
  beginsTransaction(analysis) &&
  links.length === 1 &&
  ports.leases?.needsFirstStatement?.(links[0] as NodeLink) === true;

/** Must be called before a statement is sent, as it may begin a transaction. Its message is at `at`. */
export function deferBegin(
  session: SessionDeps,
  analysis: StatementAnalysis,
  links: readonly NodeLink[],
  bytes: Uint8Array | undefined,
  at: number,
): void {
  const { ports, primaryLink, responses, router, segment, transaction } = session;
  if (
    !beginsTransaction(analysis) ||
    (links.length === 1 && !defersForPool(session, analysis, links)) ||
    analysis.multiStatement ||
    ports.leases === undefined
  )
    return;
  if (!responses.empty || segment.isOpen || transaction.isOpen) return;
  // A deferred BEGIN limits pipelining, so send it now if the primary is needed next and has a free
  // connection.
  const isNeeded = bytes !== undefined && startsPrimaryPipeline(bytes.subarray(at), router);
  if (isNeeded && !ports.leases.acquire(primaryLink.asList)) ports.leases.acquire([]);
  deferredBeginsOf(session).begin(links);
}

export function deferredBeginsOf(session: SessionDeps): DeferredBegins {
  session.nodes.deferred ??= new DeferredBegins(session);
  return session.nodes.deferred;
}

export class DeferredBegins {
  readonly #session: SessionDeps;
  readonly #nodes = new Map<NodeLink, DeferredBegin>();
  /** The statement of the last message sent. */
  #analysis: StatementAnalysis | undefined;
  /** How many transactions the client has begun. */
  #count = 0;
  #isTimerSet = false;
  /** Whether a Sync was sent since a node has last joined. */
  #isSynced = false;
  /** The error of a cancelled BEGIN, saved for the waiting message. */
  #cancelled: Uint8Array | undefined;

  constructor(session: SessionDeps) {
    this.#session = session;
  }

  /** Whether this node's BEGIN is deferred. */
  has(link: NodeLink): boolean {
    return this.#of(link) !== undefined;
  }

  /** The sink is replaced if the server is lost. */
  #of(link: NodeLink): DeferredBegin | undefined {
    const deferred = this.#nodes.get(link);
    return link.sink === deferred ? deferred : undefined;
  }

  /** The links without a deferred BEGIN. */
  begun(links: readonly NodeLink[]): readonly NodeLink[] {
    return this.#nodes.size === 0 ? links : links.filter((link) => !this.has(link));
  }

  // ---------------------------------------------------------------- before a message is sent

  /** The client begins a transaction on these nodes. Those without a connection need none yet. */
  begin(links: readonly NodeLink[]): void {
    const { leases } = this.#session.ports;
    for (const link of links)
      if (!this.#nodes.has(link) && leases?.canDeferBegin(link.id) === true) this.#add(link);
    this.onBegin();
  }

  #add(link: NodeLink): DeferredBegin {
    const { ports } = this.#session;
    const deferred = new DeferredBegin({
      link,
      deliver: (bytes) => {
        if (!this.#session.ended) ports.leases?.deliverSynthetic(link.id, bytes);
      },
      soon: (task) => ports.soon(task),
    });
    link.sink = deferred;
    this.#nodes.set(link, deferred);
    return deferred;
  }

  /** Starts the timeout for a deferred BEGIN. */
  onBegin(): void {
    this.#count++;
    if (!this.#isTimerSet) this.#startTimer();
  }

  #startTimer(): void {
    const count = this.#count;
    this.#isTimerSet = true;
    this.#session.ports.later?.(() => {
      this.#isTimerSet = false;
      if (this.#nodes.size === 0 && !this.#session.hasOnlyFastPathBegin) return;
      if (this.#count === count) this.#session.onBeginTimeout();
      else this.#startTimer();
    }, BEGIN_TIMEOUT_MS);
  }

  /**
   * Registers a BEGIN deferred by the fast path. `onSent` runs when the node receives `request`.
   */
  addFromFastPath(link: NodeLink, request: Uint8Array, onSent: (link: NodeLink) => void): void {
    const deferred = this.#add(link);
    deferred.onFastPathBegin(request);
    deferred.sendCallbacks.push(onSent);
  }

  /** The fast path sent this node its BEGIN, followed by a complete request. */
  joinedByFastPath(link: NodeLink): void {
    const deferred = this.#remove(link);
    if (deferred !== undefined) this.#expectReplay(link, deferred, true);
    this.onSync();
  }

  /** The fast path ended the transaction on another node. Emulates this node's response. */
  endedByFastPath(link: NodeLink, request: Uint8Array): void {
    const deferred = this.#of(link);
    deferred?.send(request);
    deferred?.respondAll((bytes) => this.#session.responses.receive(link, bytes));
  }

  /** After the timeout, sends the BEGIN to one node if it has a free connection. */
  nodesChanged(): void {
    const { ports, responses, primaryLink, transaction, ended } = this.#session;
    if (this.#isTimerSet || this.#nodes.size === 0) return;
    if (ended || !transaction.isOpen || !responses.empty) return;
    const hasBegun = (link: NodeLink | undefined) =>
      link !== undefined && link.status !== IDLE && !this.has(link);
    if (responses.links.some(hasBegun)) return;
    const isReader = (link: NodeLink) => link !== primaryLink && responses.links[link.id] === link;
    const reader = transaction.readOnlyTransaction && [...this.#nodes.keys()].find(isReader);
    const link = reader || primaryLink;
    if (ports.leases?.acquire([link]) !== true)
      ports.leases?.acquire([]); // the client does not wait for this
    // If the BEGIN failed, a pipelined statement would run outside the transaction.
    else if (!this.#join(link, false)) this.#session.nodes.blockNext("all");
  }

  /**
   * Whether the message may be sent now, with no response pending. Acquires connections and replays
   * buffered messages where needed. The client sees the response from `main`.
   */
  maySend(links: readonly NodeLink[], main: NodeLink, need: ServerNeed): boolean {
    const { leases } = this.#session.ports;
    if (leases === undefined) return true;
    if (this.#nodes.size === 0) return leases.acquire(links);
    const needed = links.filter((link) => !this.#canEmulate(link, main, need));
    if (needed.length > 0 && !leases.acquire(needed)) {
      const { transaction } = this.#session;
      // Routing recorded a snapshot for the waiting statement, which may still go elsewhere.
      if (this.has(main) && transaction.snapshotNode === main.id)
        transaction.snapshotNode = undefined;
      return false;
    }
    this.#analysis = typeof need === "object" ? need : undefined;
    const isFirst = needed.length === 1 && this.#hasOnlyBegin;
    const opened = [...this.#nodes.keys()];
    let mayFollow = true;
    for (const link of needed) if (!this.#join(link, mayFollowBegin(need))) mayFollow = false;
    if (mayFollow && isFirst && this.#analysis !== undefined)
      this.#pipeline(opened, this.#analysis, links);
    return mayFollow;
  }

  /** Whether the transaction consists only of a BEGIN that is deferred on all nodes. */
  get #hasOnlyBegin(): boolean {
    const isOpened = (link: NodeLink | undefined) =>
      link === undefined ||
      (this.#of(link)?.hasOnlyBegin ?? (link.status === IDLE && !link.inSegment));
    return this.has(this.#session.primaryLink) && this.#session.responses.links.every(isOpened);
  }

  /** The first statement of the transaction follows its BEGIN to `links`. The rest may follow it too. */
  #pipeline(
    opened: readonly NodeLink[],
    analysis: StatementAnalysis,
    links: readonly NodeLink[],
  ): void {
    const { responses } = this.#session;
    const pipeline = new Pipeline(this.#session, opened, "block");
    if (endsWithoutChain(analysis)) return;
    if (!responses.empty && pipeline.admits(analysis, links)) responses.pipeline = pipeline;
  }

  /** Delays `onSent` until the node's deferred BEGIN is sent. Returns false if it has none. */
  deferCallback(link: NodeLink, onSent: (link: NodeLink) => void): boolean {
    const deferred = this.#of(link);
    deferred?.sendCallbacks.push(onSent);
    return deferred !== undefined;
  }

  /**
   * A Sync ends the segment on `links`. The status of deferred nodes is known, so nothing waits for
   * them.
   */
  sync(links: readonly NodeLink[]): void {
    for (const [link, deferred] of this.#nodes) {
      if (links.includes(link) || !link.inSegment || !this.has(link)) continue;
      deferred.sync();
      link.onDeferredSync(deferred.status);
      if (link.status === IDLE) this.end(link);
    }
  }

  /** After a Sync the server runs statements again, even if its BEGIN failed. */
  onSync(): void {
    this.#isSynced = true;
  }

  /** Whether the message could have effects outside the transaction if a deferred BEGIN fails. */
  mayRunOutside(links: readonly NodeLink[], need: ServerNeed): boolean {
    if (need === "nothing" || !links.some(({ queue }) => queue.peek()?.isDeferredBegin))
      return false;
    // `CancelledBegin` can emulate only that BEGIN's transaction.
    if (this.#session.responses.pipeline?.hasEnded === true) return true;
    if (need !== undefined && (need.isStatelessRead || endsWithoutChain(need))) return false;
    return this.#isSynced || !mayFollowBegin(need);
  }

  /**
   * Like `maySend`, with responses pending. Only messages for the same statement may be pipelined.
   */
  mayFollow(links: readonly NodeLink[], need: ServerNeed): boolean {
    if (this.#nodes.size === 0 || need === "nothing") return true;
    const isSame = need !== undefined && need === this.#analysis;
    return isSame || !links.some((link) => this.has(link));
  }

  /** Whether none of these nodes must begin the transaction for a message about this statement. */
  needNotBegin(links: readonly NodeLink[], main: NodeLink, analysis: StatementAnalysis): boolean {
    return links.every((link) => !this.has(link) || this.#canEmulate(link, main, analysis));
  }

  /** After execution, another message for the same statement may have a different effect. */
  onExecute(): void {
    this.#analysis = undefined;
  }

  #canEmulate(link: NodeLink, main: NodeLink, need: ServerNeed): boolean {
    const deferred = this.#of(link);
    if (deferred === undefined || need === undefined) return false;
    return need === "nothing" || deferred.canEmulate(need, main);
  }

  /** Replays the buffered messages. Returns whether client messages may follow immediately. */
  #join(link: NodeLink, mayFollow: boolean): boolean {
    const deferred = this.#remove(link);
    if (deferred === undefined) return true;
    const isFollowed = mayFollow && deferred.hasOnlyBegin;
    this.#isSynced = false;
    const replay = this.#expectReplay(link, deferred, isFollowed);
    if (replay === undefined) return true;
    for (const onSent of deferred.sendCallbacks) onSent(link);
    const { bytes, isOpen } = replay;
    // Without Flush the server would buffer responses that a message may be waiting for.
    const messages = isOpen ? Buffer.concat([bytes, flushMessage]) : bytes;
    const { out } = this.#session;
    if (isFollowed && replay.last?.kind === "Execute") out.sendBegin(link, messages);
    else out.send(link, messages);
    return isFollowed;
  }

  /** Restores the node's real sink. */
  #remove(link: NodeLink): DeferredBegin | undefined {
    const deferred = this.#of(link);
    this.#nodes.delete(link);
    if (deferred !== undefined) link.sink = deferred.server;
    return deferred;
  }

  /** Queues the responses to the buffered messages. Returns undefined if there are none. */
  #expectReplay(
    link: NodeLink,
    deferred: DeferredBegin,
    isFollowed: boolean,
  ): BeginReplay | undefined {
    const { bytes, kinds } = deferred.buffered(isFollowed);
    if (kinds.length === 0) return undefined;
    const isOpen = kinds.at(-1) !== "Query" && kinds.at(-1) !== "Sync";
    const replay = new BeginReplay(deferred, link.status, bytes, isOpen);
    for (const kind of kinds) {
      replay.last = this.#session.responses.expectInternal(kind, link, replay);
      replay.last.isDeferredBegin = isFollowed;
    }
    return replay;
  }

  // ---------------------------------------------------------------- responses

  /** Wakes deferred nodes, which may be waiting for the main node's response. */
  onResponse(): void {
    for (const deferred of this.#nodes.values()) deferred.schedule();
  }

  /** Called when a replayed message completes. */
  onReplayed(
    pending: PendingResponse,
    { status, reportedStatus, isOpen, last }: BeginReplay,
  ): void {
    const { main: link } = pending;
    if (pending !== last || link === undefined) return; // the server may be lost
    const hasBegun = link.status === reportedStatus && !(isOpen && pending.failed);
    link.assumeStatus(status);
    if (!hasBegun) this.#session.nodeLost(link, NOT_BEGUN);
  }

  /** Handles an error on an internal message. Returns whether the deferred BEGIN failed. */
  onError(
    link: NodeLink,
    { subject, isDeferredBegin }: PendingResponse,
    error: Uint8Array,
  ): boolean {
    if (!(subject instanceof BeginReplay)) return false;
    const { nodes, out } = this.#session;
    const lose = () => {
      link.assumeStatus(isDeferredBegin ? IN_TRANSACTION : subject.status); // the client's BEGIN has succeeded
      this.#session.nodeLost(link, NOT_BEGUN);
    };
    const isCancelled = fieldOf(error, "C") === QUERY_CANCELED;
    const cancelled = isCancelled ? new CancelledBegin(subject, error, lose) : undefined;
    const repair = cancelled?.repair(link);
    if (cancelled === undefined || repair === undefined) {
      if (isDeferredBegin) lose();
      return isDeferredBegin;
    }
    link.filter = cancelled;
    this.#cancelled ??= cancelled.unreportedError;
    nodes.blockNext("all");
    out.send(link, repair);
    return true;
  }

  /** Takes the unreported cancel error, which belongs to the waiting message, if any. */
  takeCancelled(): Uint8Array | undefined {
    const error = this.#cancelled;
    this.#cancelled = undefined;
    return error;
  }

  /** Discards the node's deferred BEGIN at transaction end. Returns false if it has none. */
  end(link: NodeLink): boolean {
    if (this.#remove(link) === undefined) return false;
    link.assumeStatus(IDLE);
    this.#session.router.statements.evictFrom(link);
    return true;
  }

  transactionEnded(): void {
    for (const link of this.#nodes.keys()) {
      if (link.queue.size === 0 && !link.inSegment) this.end(link);
    }
  }
}
