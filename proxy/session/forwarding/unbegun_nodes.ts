/**
 * The nodes on which the client's transaction has not begun. They join it one by one, when a statement goes
 * there. So a transaction that only writes needs no connection to a standby, and one that only reads none to
 * the primary. This is done only where clients share connections.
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

/** The session as far as this module needs it. */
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
  /** Whether the relay has answered a BEGIN, and nothing has followed. */
  readonly hasRelayedOnlyBegin: boolean;
  /** Calls `UnbegunNodes.nodesChanged`, unless a message of the client waits. */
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

/**
 * In milliseconds. now() is the time at which the transaction began on the server. So a transaction without a
 * statement begins there after this time.
 */
const BEGINS_AFTER_MS = 10;

const QUERY_CANCELED = "57014";
const NOT_BEGUN = "it could not begin the transaction";

/** Whether pgpool sends nothing before this statement that would end the segment of a late BEGIN. */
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
  // Less may follow a late BEGIN. So the primary gets this one, if it is needed at once and has a free connection.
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
  /** The statement to which the last message belongs that was sent. */
  #facts: StatementFacts | undefined;
  /** How many transactions the client has begun. */
  #count = 0;
  /** `later` has a task of this object. */
  #isWatching = false;
  /** Whether a Sync was sent since a node has last joined. */
  #isSynced = false;
  /** The error of a cancelled BEGIN, for the message that waits for that. */
  #cancelled: Uint8Array | undefined;

  constructor(session: Session) {
    this.#session = session;
  }

  /** Whether the node takes part in the client's transaction without having begun one. */
  has(link: NodeLink): boolean {
    return this.#of(link) !== undefined;
  }

  /** Something else takes the place of a server that was lost. */
  #of(link: NodeLink): Unbegun | undefined {
    const unbegun = this.#nodes.get(link);
    return link.sink === unbegun ? unbegun : undefined;
  }

  /** Those of these nodes that do what they are sent. */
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

  /** The client has begun a transaction, of which no server may hear for some time. */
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

  /** The relay has answered a BEGIN, which this node has not received. `note` is called when it gets that `request`. */
  keepRelayed(link: NodeLink, request: Uint8Array, note: (link: NodeLink) => void): void {
    const unbegun = this.#add(link);
    unbegun.noteOpened(request);
    unbegun.notes.push(note);
  }

  /** The relay has sent such a node its BEGIN, with a whole request behind it. */
  joinedByRelay(link: NodeLink): void {
    const unbegun = this.#take(link);
    if (unbegun !== undefined) this.#expectKept(link, unbegun, true);
    this.noteSync();
  }

  /** The relay has sent the end of the transaction to another node, and such a node answers it now. */
  endedByRelay(link: NodeLink, request: Uint8Array): void {
    const unbegun = this.#of(link);
    unbegun?.send(request);
    unbegun?.answerAll((bytes) => this.#session.replies.receive(link, bytes));
  }

  /** The transaction begins on one node without a statement, if that has a free connection. */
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
    // If the BEGIN failed, a statement behind it would run outside of the transaction.
    else if (!this.#join(link, false)) this.#session.nodes.holdNext("all");
  }

  /**
   * Whether the message may go to these nodes now, while no answer is due. Those that need a connection for it
   * get one, and what they have missed. `main` is the node whose answer the client sees.
   */
  mayGo(links: readonly NodeLink[], main: NodeLink, need: Need): boolean {
    const { leases } = this.#session.ports;
    if (leases === undefined) return true;
    if (this.#nodes.size === 0) return leases.hold(links);
    const needed = links.filter((link) => !this.#canAnswer(link, main, need));
    if (needed.length > 0 && !leases.hold(needed)) {
      const { transaction } = this.#session;
      // Routing has noted the snapshot of the waiting statement, which may still go elsewhere.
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

  /** Whether the client has opened a transaction, and no server has heard of it. */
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

  /**
   * The node receives a message, of which `note` tells. Where the transaction has not begun, `note` is called when
   * it begins there. Returns false if it has begun.
   */
  notesLater(link: NodeLink, note: (link: NodeLink) => void): boolean {
    const unbegun = this.#of(link);
    unbegun?.notes.push(note);
    return unbegun !== undefined;
  }

  /**
   * A Sync ends the client's segment on these nodes. On others pgpool knows the status of the transaction, and
   * nobody need wait for it.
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

  /** The client's Sync is sent. Behind it a server runs statements again, also if its BEGIN has failed. */
  noteSync(): void {
    this.#isSynced = true;
  }

  /** Whether the message could change something outside of the transaction, as a late BEGIN may still fail. */
  mayRunOutside(links: readonly NodeLink[], need: Need): boolean {
    if (need === "nothing" || !links.some(({ queue }) => queue.peek()?.begins)) return false;
    // `CancelledBegin` can answer only for the transaction of that BEGIN.
    if (this.#session.replies.pipeline?.hasEnded === true) return true;
    if (need !== undefined && (need.isPlainRead || endsPlainly(need))) return false;
    return this.#isSynced || !mayFollowBegin(need);
  }

  /** Like `mayGo`, while answers are due. Only messages about the same statement may follow each other. */
  mayFollow(links: readonly NodeLink[], need: Need): boolean {
    if (this.#nodes.size === 0 || need === "nothing") return true;
    const isSame = need !== undefined && need === this.#facts;
    return isSame || !links.some((link) => this.has(link));
  }

  /** Whether none of these nodes must begin the transaction for a message about this statement. */
  needNotBegin(links: readonly NodeLink[], main: NodeLink, facts: StatementFacts): boolean {
    return links.every((link) => !this.has(link) || this.#canAnswer(link, main, facts));
  }

  /** The statement is executed, so that another message about it may have another meaning. */
  executes(): void {
    this.#facts = undefined;
  }

  #canAnswer(link: NodeLink, main: NodeLink, need: Need): boolean {
    const unbegun = this.#of(link);
    if (unbegun === undefined || need === undefined) return false;
    return need === "nothing" || unbegun.canAnswer(need, main);
  }

  /** Sends the server what it has missed. Returns whether the client's messages may follow at once. */
  #join(link: NodeLink, mayFollow: boolean): boolean {
    const unbegun = this.#take(link);
    if (unbegun === undefined) return true;
    const isFollowed = mayFollow && unbegun.isOpened;
    this.#isSynced = false;
    const joining = this.#expectKept(link, unbegun, isFollowed);
    if (joining === undefined) return true;
    for (const note of unbegun.notes) note(link);
    const { bytes, isOpen } = joining;
    // Without a Flush the server would keep its answers, for which a message may wait.
    this.#session.out.send(link, isOpen ? Buffer.concat([bytes, flushMessage]) : bytes);
    return isFollowed;
  }

  /** The node's messages go to its server again. */
  #take(link: NodeLink): Unbegun | undefined {
    const unbegun = this.#of(link);
    this.#nodes.delete(link);
    if (unbegun !== undefined) link.sink = unbegun.server;
    return unbegun;
  }

  /** Expects the server's answers to what it has missed. Returns undefined when that is nothing. */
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

  // ---------------------------------------------------------------- answers

  /** A node has answered. Those that stand back may have waited for that. */
  heard(): void {
    for (const unbegun of this.#nodes.values()) unbegun.schedule();
  }

  /** A server has answered a message that it received late. */
  joined(due: DueResponse, { status, told, isOpen, last }: Joining): void {
    const { main: link } = due;
    if (due !== last || link === undefined) return; // the server may be lost
    const hasBegun = link.status === told && !(isOpen && due.failed);
    link.status = status;
    if (!hasBegun) this.#session.nodeLost(link, NOT_BEGUN);
  }

  /** A server has answered a message of pgpool's own with an error. Returns whether its transaction has not begun. */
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

  /** The error that no answer had. It belongs to the message that waits, if one does. */
  takeCancelled(): Uint8Array | undefined {
    const error = this.#cancelled;
    this.#cancelled = undefined;
    return error;
  }

  /** The transaction has ended on this node without having begun there. Returns false if it has begun. */
  end(link: NodeLink): boolean {
    if (this.#take(link) === undefined) return false;
    link.status = IDLE;
    this.#session.router.statements.moveAway(link);
    return true;
  }

  /** The client's transaction is over. */
  transactionEnded(): void {
    for (const link of this.#nodes.keys()) {
      if (link.queue.size === 0 && !link.inSegment) this.end(link);
    }
  }
}
