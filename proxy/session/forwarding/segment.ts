/**
 * A segment: the messages of the extended protocol between two Syncs, which are one implicit transaction.
 * This class knows which nodes have run a part of it, and ends it on all of them: with a Sync, a simple
 * query or an error.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { ClientTransaction } from "../../routing/client_transaction.ts";
import { IDLE, type NodeLink, noLinks } from "../protocol/due_response.ts";
import { concernsAll, mayLockTables, mindsQueries, takesSnapshot } from "../protocol/effects.ts";
import {
  BEFORE_QUERY,
  closeOf,
  flushMessage,
  forgetOwn,
  OWN_NAME,
  parseOf,
  runAnew,
  runAnewKinds,
  sendSync,
  syncMessage,
} from "../protocol/own_messages.ts";
import { endsPlainly, isTwoPhase } from "../protocol/transaction_ends.ts";
import type { SessionRouter } from "../routing/router.ts";
import type { NodeTransactions } from "./node_transactions.ts";
import type { SessionNodes } from "./nodes.ts";
import type { Outbound } from "./outbound.ts";
import type { Replies } from "./replies.ts";

const lookMessages = Buffer.concat([forgetOwn, parseOf(OWN_NAME, "SELECT 1"), closeOf(OWN_NAME)]);

/**
 * Statements that the node for writes gets when other nodes have run a part of the segment, so that it
 * refuses what PostgreSQL would refuse behind them.
 */
const equivalents = {
  looked: { kinds: ["Close", "Close", "Parse", "Close"], messages: lookMessages },
  ran: { kinds: runAnewKinds, messages: runAnew("SHOW transaction_isolation") },
  read: { kinds: runAnewKinds, messages: runAnew("SELECT 1") },
} as const;

/**
 * What other nodes than the one for writes have done since that was last told. `looked`: a Parse has read the
 * catalogs or data. `ran`: they have executed statements that read no data. `read`: statements that did.
 */
type WorkElsewhere = "nothing" | keyof typeof equivalents;

/**
 * What the node for writes has executed. `set`: only what all nodes do, such as SET. `ran`: more, so the rest of
 * the segment must run there.
 */
type WorkHere = "nothing" | "set" | "ran";

interface Session {
  readonly replies: Replies;
  readonly out: Outbound;
  readonly router: SessionRouter;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly nodeTransactions: NodeTransactions;
}

export class Segment {
  readonly #session: Session;
  /** The number of the segment. A Bind in the segment of its Parse uses the route of the Parse. */
  number = 1;
  /** Grows when a read that was routed to a standby may need another node now, as behind a BEGIN or SET. */
  epoch = 0;
  /** The segment has failed, so messages are ignored until Sync. */
  discarding = false;
  #here: WorkHere = "nothing";
  #elsewhere: WorkElsewhere = "nothing";
  /** Several nodes have executed something, such as a SET, which is undone when the segment fails. */
  #ranOnSeveral = false;
  /**
   * The segment has a PREPARE TRANSACTION. After its Sync the transaction has ended on the primary, and
   * must be ended on the other nodes.
   */
  endsTransaction = false;
  /**
   * Resources that the segment holds on a standby outside of a transaction block: locks on the tables of
   * statements that were only parsed, or portals, which a Sync would close.
   */
  #holds: "nothing" | "locks" | "portals" = "nothing";
  /**
   * Whether a statement of the segment may have taken a snapshot or opened a portal. Otherwise a Sync changes nothing
   * on a server outside of a transaction block.
   */
  mayHaveSnapshot = false;
  /** Nodes on which the segment must still be ended after a simple query has ended it for the client. */
  #leftOpen: readonly NodeLink[] = noLinks;

  constructor(session: Session) {
    this.#session = session;
  }

  /** Whether a node has received messages of a segment without its Sync. */
  get isOpen(): boolean {
    for (const link of this.#session.replies.links) if (link?.inSegment) return true;
    return false;
  }

  /** Whether some nodes must still end the segment that a simple query has ended for the client. */
  get isLeftOpen(): boolean {
    return this.#leftOpen.length > 0;
  }

  /** Whether a node has executed something of the segment, or has looked at data for it. */
  get hasWork(): boolean {
    return this.#here !== "nothing" || this.#elsewhere !== "nothing";
  }

  /** Whether a node has executed something of the segment. */
  get hasExecuted(): boolean {
    return this.#here !== "nothing" || this.#elsewhere === "ran" || this.#elsewhere === "read";
  }

  get hasPortals(): boolean {
    return this.#holds === "portals";
  }

  /** Whether the rest of the segment must run on the node for writes. */
  get staysOnPrimary(): boolean {
    return this.#here === "ran";
  }

  /** The nodes that have run a part of the segment. */
  get links(): readonly NodeLink[] {
    const { links } = this.#session.replies;
    let open: NodeLink | undefined;
    for (const link of links) {
      if (link === undefined || !link.inSegment) continue;
      if (open !== undefined) return links.filter((each) => each?.inSegment) as NodeLink[];
      open = link;
    }
    return open === undefined ? noLinks : open.alone;
  }

  /** The nodes for a Sync. Where the client's transaction has not begun, nobody need wait for it. */
  get linksForSync(): readonly NodeLink[] {
    const { replies, nodes } = this.#session;
    const { links } = this;
    const [begun, ...others] = nodes.begun(links);
    if (begun === undefined || others.length > 0 || !replies.isOnlyDueFrom(begun)) return links;
    return begun.alone;
  }

  /**
   * Whether the primary alone has to answer, and its error would not have to undo anything on other nodes before their
   * Sync: they have only read, or the transaction block stays open behind the Sync.
   */
  get dependsOnPrimaryAlone(): boolean {
    const { nodes, replies, transaction } = this.#session;
    if (replies.empty || !replies.isOnlyDueFrom(nodes.primaryLink)) return false;
    const isUnready = (link: NodeLink) => link.skipping || nodes.unbegun?.has(link) === true;
    if (nodes.isHeld || this.links.some(isUnready)) return false;
    return !this.#ranOnSeveral || transaction.status === "T";
  }

  // ---------------------------------------------------------------- what it does

  join(links: readonly NodeLink[]): void {
    for (const link of links) link.inSegment = true;
  }

  /** A Parse of a statement with these facts is sent to `links`. */
  parses(facts: StatementFacts, links: readonly NodeLink[]): void {
    this.join(links);
    this.mayHaveSnapshot ||= takesSnapshot(facts, "Execute");
    this.#looks(facts, links);
    if (this.#holds === "nothing" && facts.readTables.length > 0) this.#holds = "locks";
  }

  binds(facts: StatementFacts, links: readonly NodeLink[]): void {
    this.join(links);
    this.#looks(facts, links);
    this.#holds = "portals";
    this.mayHaveSnapshot = true;
  }

  #looks(facts: StatementFacts, links: readonly NodeLink[]): void {
    if (links.includes(this.#session.nodes.primaryLink) || !takesSnapshot(facts, "Parse")) return;
    if (this.#elsewhere === "nothing") this.#elsewhere = "looked";
    else if (this.#elsewhere === "ran") this.#elsewhere = "read";
  }

  executes(facts: StatementFacts, links: readonly NodeLink[]): void {
    this.join(links);
    if (links.length > 1) this.#ranOnSeveral = true;
    if (concernsAll(facts)) this.epoch++;
    if (isTwoPhase(facts)) this.endsTransaction = true;
    if (links.includes(this.#session.nodes.primaryLink)) {
      const { kind } = facts.statement;
      if (kind === "select" || kind === "write" || endsPlainly(facts)) this.#elsewhere = "nothing";
      else if (mindsQueries(facts)) this.#runHere();
      if (!concernsAll(facts)) this.#here = "ran";
      else if (this.#here !== "ran") this.#here = "set";
      return;
    }
    const reads = this.#elsewhere === "looked" || takesSnapshot(facts, "Execute");
    if (this.#elsewhere !== "read") this.#elsewhere = reads ? "read" : "ran";
  }

  /** The node for writes executes a portal that SQL has made. It may write. */
  executesUnknown(): void {
    this.#here = "ran";
  }

  /**
   * Runs a statement on the primary that matches what the segment has run elsewhere. Otherwise the primary
   * would accept statements that PostgreSQL refuses after a query, such as a change of the isolation level
   * or COMMIT PREPARED.
   */
  #runHere(subject?: typeof BEFORE_QUERY): boolean {
    const { transaction, nodes, replies, out } = this.#session;
    const work = this.#elsewhere;
    if (transaction.isOpen || work === "nothing") return false;
    this.#elsewhere = "nothing";
    const { kinds, messages } = equivalents[work];
    for (const kind of kinds) replies.expectOwn(kind, nodes.primaryLink, subject);
    out.send(nodes.primaryLink, messages);
    return true;
  }

  // ---------------------------------------------------------------- a simple query in it

  /**
   * Prepares an open segment for a simple query. A segment on the primary is one implicit transaction with
   * the query, so the query must go there too. A segment of reads on another node is closed first, unless
   * the query depends on these reads. When the segment has failed, the query is discarded with it.
   */
  beforeQuery(facts: StatementFacts): NodeLink | "wait" | undefined {
    const { replies, nodes } = this.#session;
    const open = this.links;
    if (open.length === 0) return undefined;
    if (!replies.empty && replies.pipeline?.hasOnlyCloses !== true) return "wait";
    if (mindsQueries(facts) && this.#runHere(BEFORE_QUERY)) {
      this.join(nodes.write);
      return "wait"; // the server would discard the Query behind a cancel request's error
    }
    if (!open.includes(nodes.primaryLink)) this.close();
    else if (open.length === 1 || !this.#leavesBlockToPrimary(facts)) return nodes.primaryLink;
    // Without a Sync the primary does not tell that the segment has begun the block.
    else if (!this.#session.transaction.isOpen) this.close(true);
    else for (const link of open) if (link !== nodes.primaryLink) this.#endOn(link);
    return "wait";
  }

  /** Whether pgpool must end the transaction block on the other nodes, which it cannot do within their segment. */
  #leavesBlockToPrimary({ endsWithin, onlySettings, savepointsWithin }: StatementFacts): boolean {
    if (this.#session.transaction.status === "I" || !this.#ranOnSeveral) return false;
    return (endsWithin && !onlySettings) || savepointsWithin === "some";
  }

  /**
   * A simple query goes to `links` and ends the segment there. On the other nodes the segment ends with the
   * query. It ends at once when it has only read, as its locks could keep a standby from replaying the
   * changes of the query.
   */
  querySent(links: readonly NodeLink[], facts: StatementFacts): void {
    const open = this.links;
    const onlyReads = !this.#ranOnSeveral;
    this.ended(links);
    this.#leftOpen = open.filter((link) => link.inSegment);
    if (onlyReads && mayLockTables(facts)) {
      for (const link of this.#leftOpen) this.#endOn(link);
      this.#leftOpen = noLinks;
    }
    // No ReadyForQuery has shown a COMMIT of the segment. With the old status these nodes could fail a block that the query begins.
    if (this.#session.transaction.status === "I")
      for (const link of this.#leftOpen) link.status = IDLE;
    if (this.#leftOpen.length > 0) this.#session.nodes.holdNext("all");
  }

  /**
   * The query that has ended a segment was answered, and has perhaps undone its work. The segment has the same
   * result on the other nodes.
   */
  queryEnded(isUndone: boolean): void {
    if (this.#leftOpen.length === 0) return;
    const { replies, nodeTransactions } = this.#session;
    for (const link of this.#leftOpen) {
      if (replies.links[link.id] !== link) continue;
      if (isUndone && !link.skipping) nodeTransactions.fail(link);
      this.#endOn(link);
    }
    this.#leftOpen = noLinks;
  }

  // ---------------------------------------------------------------- its end

  #endOn(link: NodeLink): void {
    sendSync(this.#session, link);
    link.inSegment = false;
  }

  /** The segment has been ended on these nodes. */
  ended(links: readonly NodeLink[]): void {
    for (const link of links) link.inSegment = false;
    this.number++;
    this.#here = "nothing";
    this.#elsewhere = "nothing";
    this.endsTransaction = false;
    this.#ranOnSeveral = false;
    this.#holds = "nothing";
    this.mayHaveSnapshot = false;
  }

  /**
   * Ends the segment by Syncs of pgpool's own. `forQuery`: an error of them is the answer to the Query that
   * waits for them.
   */
  close(forQuery = false): void {
    const { replies, nodes, out } = this.#session;
    const open = this.links;
    for (const link of open) {
      const due = replies.expectOwn("Sync", link);
      if (forQuery && link === nodes.primaryLink) due.shows = "errors";
      out.send(link, syncMessage);
    }
    this.ended(open);
  }

  /** A message that pgpool has sent for a waiting Query has failed on this node. That error ends the Query and its segment. */
  failQuery(link: NodeLink): void {
    const { replies, nodes, out } = this.#session;
    const open = this.links;
    this.fail(link);
    replies.expect("Sync", nodes.mainOf(open), open, undefined);
    for (const each of open) out.send(each, syncMessage);
    this.ended(open);
  }

  /** Ends the segment without committing its work, as the client disconnects or its Query has failed. */
  abandon(): void {
    if (this.#here !== "nothing") this.fail();
    this.close();
  }

  /** Makes the segment fail on all of its nodes but `spared`, which undoes its work. */
  fail(spared?: NodeLink): void {
    for (const link of this.links) {
      if (link !== spared && !link.skipping) this.#session.nodeTransactions.fail(link);
    }
  }

  /**
   * The server has read a Sync that COPY might have ignored. So the segment ends on the other nodes too.
   */
  syncOthers(links: readonly NodeLink[]): void {
    for (const link of this.links) if (!links.includes(link)) this.#endOn(link);
  }

  /**
   * Answers a message of the segment with an error of pgpool's own. May be called only while no answer is
   * due.
   */
  refuse(error: Uint8Array): true {
    const { replies, nodes, transaction, nodeTransactions } = this.#session;
    replies.toClient(error);
    this.discarding = true;
    this.fail();
    if (transaction.isOpen && !nodes.primaryLink.skipping) nodeTransactions.failOnPrimary();
    return true;
  }

  // ---------------------------------------------------------------- while it is open

  /** Sends a Flush, as the server would keep the answers in its buffer until the Sync. */
  flushDue(): void {
    for (const link of this.links) {
      if (link.queue.size > 0) this.#session.out.send(link, flushMessage);
    }
  }

  /**
   * All answers have come, but the client has not sent its Sync and may take its time. Meanwhile the locks
   * of the segment would keep a standby from replaying changes, so they are released. Other clients may then
   * use the connection, if it is shared.
   */
  releaseLocks(): void {
    if (this.#holds !== "locks") return;
    this.#holds = "nothing";
    for (const link of this.links) {
      if (link === this.#session.nodes.primaryLink || link.skipping || link.status !== IDLE)
        continue;
      sendSync(this.#session, link); // the client's segment goes on
      if (this.#session.nodes.areShared) link.inSegment = false;
    }
  }
}
