/**
 * Defers BEGIN on each node until a statement is routed there. A write-only transaction then needs
 * no standby connection, and a read-only one no primary connection. Used only under transaction
 * pooling.
 */

import type { NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import { type DueResponse, IDLE, IN_TRANSACTION, type NodeLink } from "../protocol/due_response.ts";
import { begins, isSavepoint } from "../protocol/effects.ts";
import { flushMessage } from "../protocol/own_messages.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import { endsPlainly } from "../protocol/transaction_ends.ts";
import type { SessionRouter } from "../routing/router.ts";
import { CancelledBegin } from "./cancelled_begin.ts";
import type { Need } from "./emulated_server.ts";
import type { Outbound } from "./outbound.ts";
import { Pipeline } from "./pipeline.ts";
import type { Replies } from "./replies.ts";
import { Joining, Unbegun } from "./unbegun.ts";
import { opensPipelineOfPrimary } from "./waiting_begin.ts";

interface Session {
  readonly ports: Ports;
  readonly nodes: { unbegun: UnbegunNodes | undefined; holdNext(what: "all"): void };
  readonly transaction: ClientTransaction;
  readonly primaryLink: NodeLink;
  readonly replies: Replies;
  readonly out: Outbound;
  readonly cache: { readonly mustSeeReads: boolean } | undefined;
  readonly router: SessionRouter;
  readonly segment: { readonly isOpen: boolean };
  readonly ended: boolean;
  /** Whether the fast path has acknowledged a BEGIN and nothing has followed. */
  readonly hasRelayedOnlyBegin: boolean;
  /** Calls `DeferredBegins.nodesChanged`, unless a client message is waiting. */
  beginIsDue(): void;
  nodeLost(link: NodeLink, why: string): void;
}

interface Leases {
  hold(links: readonly NodeLink[]): boolean;
  isWithout(node: NodeId): boolean;
  heardInstead(node: NodeId, bytes: Uint8Array): void;
}

interface Ports {
  soon(task: () => void): void;
  readonly leases?: Leases | undefined;
  later?(task: () => void, afterMs: number): void;
}

/** now() is the server's transaction start time, so a BEGIN is deferred for only this long. */
const BEGINS_AFTER_MS = 10;

const QUERY_CANCELED = "57014";
const NOT_BEGUN = "it could not begin the transaction";

/** Whether no internal message before this statement would end the deferred BEGIN's segment. */
function mayFollowBegin(need: Need): boolean {
  if (typeof need !== "object" || need.multiStatement) return false;
  const { kind } = need.statement;
  return (
    kind === "select" || kind === "write" || kind === "set" || kind === "other" || isSavepoint(need)
  );
}

/** Must be called before a statement is sent, as it may begin a transaction. Its message is at `at`. */
export function beginLate(
  session: Session,
  facts: StatementFacts,
  links: readonly NodeLink[],
  bytes: Uint8Array | undefined,
  at: number,
): void {
  const { ports, primaryLink, replies, router, segment, transaction } = session;
  if (links.length === 1 || !begins(facts) || facts.multiStatement || ports.leases === undefined)
    return;
  if (!replies.empty || segment.isOpen || transaction.isOpen) return;
  // A deferred BEGIN limits pipelining, so send it now if the primary is needed next and has a free
  // connection.
  const isNeeded = bytes !== undefined && opensPipelineOfPrimary(bytes.subarray(at), router);
  if (isNeeded && !ports.leases.hold(primaryLink.alone)) ports.leases.hold([]);
  unbegunOf(session).begin(links);
}

export function unbegunOf(session: Session): UnbegunNodes {
  session.nodes.unbegun ??= new UnbegunNodes(session);
  return session.nodes.unbegun;
}

export class UnbegunNodes {
  readonly #session: Session;
  readonly #nodes = new Map<NodeLink, Unbegun>();
  /** The statement of the last message sent. */
  #facts: StatementFacts | undefined;
  /** How many transactions the client has begun. */
  #count = 0;
  #isWatching = false;
  /** Whether a Sync was sent since a node has last joined. */
  #isSynced = false;
  /** The error of a cancelled BEGIN, saved for the waiting message. */
  #cancelled: Uint8Array | undefined;

  constructor(session: Session) {
    this.#session = session;
  }

  /** Whether this node's BEGIN is deferred. */
  has(link: NodeLink): boolean {
    return this.#of(link) !== undefined;
  }

  /** The sink is replaced if the server is lost. */
  #of(link: NodeLink): Unbegun | undefined {
    const unbegun = this.#nodes.get(link);
    return link.sink === unbegun ? unbegun : undefined;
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
      if (!this.#nodes.has(link) && leases?.isWithout(link.id) === true) this.#add(link);
    this.noteBegin();
  }

  #add(link: NodeLink): Unbegun {
    const { ports } = this.#session;
    const unbegun = new Unbegun({
      link,
      deliver: (bytes) => {
        if (!this.#session.ended) ports.leases?.heardInstead(link.id, bytes);
      },
      soon: (task) => ports.soon(task),
    });
    link.sink = unbegun;
    this.#nodes.set(link, unbegun);
    return unbegun;
  }

  /** Starts the timeout for a deferred BEGIN. */
  noteBegin(): void {
    this.#count++;
    if (!this.#isWatching) this.#watch();
  }

  #watch(): void {
    const count = this.#count;
    this.#isWatching = true;
    this.#session.ports.later?.(() => {
      this.#isWatching = false;
      if (this.#nodes.size === 0 && !this.#session.hasRelayedOnlyBegin) return;
      if (this.#count === count) this.#session.beginIsDue();
      else this.#watch();
    }, BEGINS_AFTER_MS);
  }

  /**
   * Registers a BEGIN deferred by the fast path. `onSent` runs when the node receives `request`.
   */
  keepRelayed(link: NodeLink, request: Uint8Array, note: (link: NodeLink) => void): void {
    const unbegun = this.#add(link);
    unbegun.noteOpened(request);
    unbegun.notes.push(note);
  }

  /** The fast path sent this node its BEGIN, followed by a complete request. */
  joinedByRelay(link: NodeLink): void {
    const unbegun = this.#take(link);
    if (unbegun !== undefined) this.#expectKept(link, unbegun, true);
    this.noteSync();
  }

  /** The fast path ended the transaction on another node. Emulates this node's response. */
  endedByRelay(link: NodeLink, request: Uint8Array): void {
    const unbegun = this.#of(link);
    unbegun?.send(request);
    unbegun?.answerAll((bytes) => this.#session.replies.receive(link, bytes));
  }

  /** After the timeout, sends the BEGIN to one node if it has a free connection. */
  nodesChanged(): void {
    const { ports, replies, primaryLink, transaction, ended } = this.#session;
    if (this.#isWatching || this.#nodes.size === 0) return;
    if (ended || !transaction.isOpen || !replies.empty) return;
    const hasBegun = (link: NodeLink | undefined) =>
      link !== undefined && link.status !== IDLE && !this.has(link);
    if (replies.links.some(hasBegun)) return;
    const isReader = (link: NodeLink) => link !== primaryLink && replies.links[link.id] === link;
    const reader = transaction.readOnlyTransaction && [...this.#nodes.keys()].find(isReader);
    const link = reader || primaryLink;
    if (ports.leases?.hold([link]) !== true)
      ports.leases?.hold([]); // the client does not wait for this
    // If the BEGIN failed, a pipelined statement would run outside the transaction.
    else if (!this.#join(link, false)) this.#session.nodes.holdNext("all");
  }

  /**
   * Whether the message may be sent now, with no response pending. Acquires connections and replays
   * buffered messages where needed. The client sees the response from `main`.
   */
  mayGo(links: readonly NodeLink[], main: NodeLink, need: Need): boolean {
    const { leases } = this.#session.ports;
    if (leases === undefined) return true;
    if (this.#nodes.size === 0) return leases.hold(links);
    const needed = links.filter((link) => !this.#canAnswer(link, main, need));
    if (needed.length > 0 && !leases.hold(needed)) {
      const { transaction } = this.#session;
      // Routing recorded a snapshot for the waiting statement, which may still go elsewhere.
      if (this.has(main) && transaction.snapshotNode === main.id)
        transaction.snapshotNode = undefined;
      return false;
    }
    this.#facts = typeof need === "object" ? need : undefined;
    const isFirst = needed.length === 1 && this.#isOnlyOpened;
    const opened = [...this.#nodes.keys()];
    let mayFollow = true;
    for (const link of needed) if (!this.#join(link, mayFollowBegin(need))) mayFollow = false;
    if (mayFollow && isFirst && this.#facts !== undefined)
      this.#pipeline(opened, this.#facts, links);
    return mayFollow;
  }

  /** Whether the transaction consists only of a BEGIN that is deferred on all nodes. */
  get #isOnlyOpened(): boolean {
    const isOpened = (link: NodeLink | undefined) =>
      link === undefined || (this.#of(link)?.isOpened ?? (link.status === IDLE && !link.inSegment));
    return this.has(this.#session.primaryLink) && this.#session.replies.links.every(isOpened);
  }

  /** The first statement of the transaction follows its BEGIN to `links`. The rest may follow it too. */
  #pipeline(opened: readonly NodeLink[], facts: StatementFacts, links: readonly NodeLink[]): void {
    const { replies } = this.#session;
    const pipeline = new Pipeline(this.#session, opened, "block");
    if (endsPlainly(facts)) return;
    if (!replies.empty && pipeline.admits(facts, links)) replies.pipeline = pipeline;
  }

  /** Delays `onSent` until the node's deferred BEGIN is sent. Returns false if it has none. */
  notesLater(link: NodeLink, note: (link: NodeLink) => void): boolean {
    const unbegun = this.#of(link);
    unbegun?.notes.push(note);
    return unbegun !== undefined;
  }

  /**
   * A Sync ends the segment on `links`. The status of deferred nodes is known, so nothing waits for
   * them.
   */
  sync(links: readonly NodeLink[]): void {
    for (const [link, unbegun] of this.#nodes) {
      if (links.includes(link) || !link.inSegment || !this.has(link)) continue;
      unbegun.sync();
      link.inSegment = false;
      link.skipping = false;
      link.status = unbegun.status;
      if (link.status === IDLE) this.end(link);
    }
  }

  /** After a Sync the server runs statements again, even if its BEGIN failed. */
  noteSync(): void {
    this.#isSynced = true;
  }

  /** Whether the message could have effects outside the transaction if a deferred BEGIN fails. */
  mayRunOutside(links: readonly NodeLink[], need: Need): boolean {
    if (need === "nothing" || !links.some(({ queue }) => queue.peek()?.begins)) return false;
    // `CancelledBegin` can emulate only that BEGIN's transaction.
    if (this.#session.replies.pipeline?.hasEnded === true) return true;
    if (need !== undefined && (need.isPlainRead || endsPlainly(need))) return false;
    return this.#isSynced || !mayFollowBegin(need);
  }

  /**
   * Like `maySend`, with responses pending. Only messages for the same statement may be pipelined.
   */
  mayFollow(links: readonly NodeLink[], need: Need): boolean {
    if (this.#nodes.size === 0 || need === "nothing") return true;
    const isSame = need !== undefined && need === this.#facts;
    return isSame || !links.some((link) => this.has(link));
  }

  /** Whether none of these nodes must begin the transaction for a message about this statement. */
  needNotBegin(links: readonly NodeLink[], main: NodeLink, facts: StatementFacts): boolean {
    return links.every((link) => !this.has(link) || this.#canAnswer(link, main, facts));
  }

  /** After execution, another message for the same statement may have a different effect. */
  executes(): void {
    this.#facts = undefined;
  }

  #canAnswer(link: NodeLink, main: NodeLink, need: Need): boolean {
    const unbegun = this.#of(link);
    if (unbegun === undefined || need === undefined) return false;
    return need === "nothing" || unbegun.canAnswer(need, main);
  }

  /** Replays the buffered messages. Returns whether client messages may follow immediately. */
  #join(link: NodeLink, mayFollow: boolean): boolean {
    const unbegun = this.#take(link);
    if (unbegun === undefined) return true;
    const isFollowed = mayFollow && unbegun.isOpened;
    this.#isSynced = false;
    const joining = this.#expectKept(link, unbegun, isFollowed);
    if (joining === undefined) return true;
    for (const note of unbegun.notes) note(link);
    const { bytes, isOpen } = joining;
    // Without Flush the server would buffer responses that a message may be waiting for.
    this.#session.out.send(link, isOpen ? Buffer.concat([bytes, flushMessage]) : bytes);
    return isFollowed;
  }

  /** Restores the node's real sink. */
  #take(link: NodeLink): Unbegun | undefined {
    const unbegun = this.#of(link);
    this.#nodes.delete(link);
    if (unbegun !== undefined) link.sink = unbegun.server;
    return unbegun;
  }

  /** Queues the responses to the buffered messages. Returns undefined if there are none. */
  #expectKept(link: NodeLink, unbegun: Unbegun, isFollowed: boolean): Joining | undefined {
    const { bytes, kinds } = unbegun.kept(isFollowed);
    if (kinds.length === 0) return undefined;
    const isOpen = kinds.at(-1) !== "Query" && kinds.at(-1) !== "Sync";
    const joining = new Joining(unbegun, link.status, bytes, isOpen);
    for (const kind of kinds) {
      joining.last = this.#session.replies.expectOwn(kind, link, joining);
      joining.last.begins = isFollowed;
    }
    return joining;
  }

  // ---------------------------------------------------------------- responses

  /** Wakes deferred nodes, which may be waiting for the main node's response. */
  heard(): void {
    for (const unbegun of this.#nodes.values()) unbegun.schedule();
  }

  /** Called when a replayed message completes. */
  joined(due: DueResponse, { status, told, isOpen, last }: Joining): void {
    const { main: link } = due;
    if (due !== last || link === undefined) return; // the server may be lost
    const hasBegun = link.status === told && !(isOpen && due.failed);
    link.status = status;
    if (!hasBegun) this.#session.nodeLost(link, NOT_BEGUN);
  }

  /** Handles an error on an internal message. Returns whether the deferred BEGIN failed. */
  refused(link: NodeLink, { subject, begins }: DueResponse, error: Uint8Array): boolean {
    if (!(subject instanceof Joining)) return false;
    const { nodes, out } = this.#session;
    const lose = () => {
      link.status = begins ? IN_TRANSACTION : subject.status; // the client's BEGIN has succeeded
      this.#session.nodeLost(link, NOT_BEGUN);
    };
    const isCancelled = fieldOf(error, "C") === QUERY_CANCELED;
    const cancelled = isCancelled ? new CancelledBegin(subject, error, lose) : undefined;
    const repair = cancelled?.repair(link);
    if (cancelled === undefined || repair === undefined) {
      if (begins) lose();
      return begins;
    }
    link.filter = cancelled;
    this.#cancelled ??= cancelled.untold;
    nodes.holdNext("all");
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
    if (this.#take(link) === undefined) return false;
    link.status = IDLE;
    this.#session.router.statements.moveAway(link);
    return true;
  }

  transactionEnded(): void {
    for (const link of this.#nodes.keys()) {
      if (link.queue.size === 0 && !link.inSegment) this.end(link);
    }
  }
}
