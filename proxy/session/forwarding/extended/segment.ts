/**
 * A segment: the messages of the extended protocol between two Syncs, which are one implicit transaction.
 * This class knows which nodes have run a part of it, and ends it on all of them: with a Sync, a simple
 * query or an error.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { ClientTransaction } from "../../../routing/client_transaction.ts";
import {
  affectsAllNodes,
  mayLockTables,
  mustPrecedeQueries,
  takesSnapshot,
} from "../../protocol/effects.ts";
import {
  closeAndRun,
  closeAndRunKinds,
  closeInternal,
  closeOf,
  flushMessage,
  INTERNAL_NAME,
  parseOf,
  syncMessage,
} from "../../protocol/internal_messages.ts";
import { IDLE, type NodeLink, noLinks } from "../../protocol/pending_response.ts";
import { endsWithoutChain, isTwoPhase } from "../../protocol/transaction_ends.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { SessionNodes } from "../dispatch/nodes.ts";
import type { Outbound } from "../dispatch/outbound.ts";
import { sendSync } from "../internal_queries/internal_sends.ts";
import type { Responses } from "../responses/responses.ts";
import { BEFORE_QUERY } from "../responses/subjects.ts";
import type { NodeTransactions } from "../transactions/node_transactions.ts";

const snapshotMessages = Buffer.concat([
  closeInternal,
  parseOf(INTERNAL_NAME, "SELECT 1"),
  closeOf(INTERNAL_NAME),
]);

/**
 * Run on the primary to mirror the segment's work on other nodes, so that it rejects what a single
 * server would.
 */
const equivalents = {
  snapshot: { kinds: ["Close", "Close", "Parse", "Close"], messages: snapshotMessages },
  ran: { kinds: closeAndRunKinds, messages: closeAndRun("SHOW transaction_isolation") },
  read: { kinds: closeAndRunKinds, messages: closeAndRun("SELECT 1") },
} as const;

/**
 * Standby work not yet mirrored on the primary. `snapshot`: a Parse took a snapshot. `ran`: executed
 * statements that read no data. `read`: executed reads.
 */
type StandbyWork = "nothing" | keyof typeof equivalents;

/**
 * What the primary has executed. `set`: only statements for all nodes, such as SET. `ran`: more,
 * which pins the segment to it.
 */
type PrimaryWork = "nothing" | "set" | "ran";

interface SessionDeps {
  readonly responses: Responses;
  readonly out: Outbound;
  readonly router: SessionRouter;
  readonly nodes: SessionNodes;
  readonly transaction: ClientTransaction;
  readonly nodeTransactions: NodeTransactions;
}

export class Segment {
  readonly #session: SessionDeps;
  /** The number of the segment. A Bind in the segment of its Parse uses the route of the Parse. */
  number = 1;
  /** Incremented when a read routed to a standby may need rerouting, as after BEGIN or SET. */
  epoch = 0;
  /** The segment has failed, so messages are ignored until Sync. */
  #discarding = false;
  #primaryWork: PrimaryWork = "nothing";
  #standbyWork: StandbyWork = "nothing";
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

  constructor(session: SessionDeps) {
    this.#session = session;
  }

  get discarding(): boolean {
    return this.#discarding;
  }

  /** The client has received an error for this segment. */
  discardUntilSync(): void {
    this.#discarding = true;
  }

  onClientSync(): void {
    this.#discarding = false;
  }

  /** Whether a node has received messages of a segment without its Sync. */
  get isOpen(): boolean {
    for (const link of this.#session.responses.links) if (link?.inSegment) return true;
    return false;
  }

  /** Whether some nodes must still end the segment that a simple query has ended for the client. */
  get isLeftOpen(): boolean {
    return this.#leftOpen.length > 0;
  }

  /** Whether a node has executed a statement or taken a snapshot in this segment. */
  get hasWork(): boolean {
    return this.#primaryWork !== "nothing" || this.#standbyWork !== "nothing";
  }

  /** Whether a node has executed a statement in this segment. */
  get hasExecuted(): boolean {
    return (
      this.#primaryWork !== "nothing" || this.#standbyWork === "ran" || this.#standbyWork === "read"
    );
  }

  get hasPortals(): boolean {
    return this.#holds === "portals";
  }

  /** Whether the rest of the segment is pinned to the primary. */
  get staysOnPrimary(): boolean {
    return this.#primaryWork === "ran";
  }

  /** The nodes that have run a part of the segment. */
  get links(): readonly NodeLink[] {
    const { links } = this.#session.responses;
    let open: NodeLink | undefined;
    for (const link of links) {
      if (link === undefined || !link.inSegment) continue;
      if (open !== undefined) return links.filter((each) => each?.inSegment) as NodeLink[];
      open = link;
    }
    return open === undefined ? noLinks : open.asList;
  }

  /** The nodes for a Sync. There is no need to wait for those with a deferred BEGIN. */
  get linksForSync(): readonly NodeLink[] {
    const { responses, nodes } = this.#session;
    const { links } = this;
    const [begun, ...others] = nodes.begun(links);
    if (begun === undefined || others.length > 0 || !responses.isOnlyPendingOn(begun)) return links;
    return begun.asList;
  }

  /**
   * Whether only the primary has pending responses, and an error there needs no rollback elsewhere
   * before the Sync: the other nodes have only read, or the transaction block stays open.
   */
  get dependsOnPrimaryAlone(): boolean {
    const { nodes, responses, transaction } = this.#session;
    if (responses.empty || !responses.isOnlyPendingOn(nodes.primaryLink)) return false;
    const isUnready = (link: NodeLink) => link.skipping || nodes.deferred?.has(link) === true;
    if (nodes.isBlocked || this.links.some(isUnready)) return false;
    return !this.#ranOnSeveral || transaction.status === "T";
  }

  // ---------------------------------------------------------------- messages

  join(links: readonly NodeLink[]): void {
    for (const link of links) link.joinSegment();
  }

  onParse(analysis: StatementAnalysis, links: readonly NodeLink[]): void {
    this.join(links);
    this.mayHaveSnapshot ||= takesSnapshot(analysis, "Execute");
    this.#recordSnapshot(analysis, links);
    if (this.#holds === "nothing" && analysis.readTables.length > 0) this.#holds = "locks";
  }

  onBind(analysis: StatementAnalysis, links: readonly NodeLink[]): void {
    this.join(links);
    this.#recordSnapshot(analysis, links);
    this.#holds = "portals";
    this.mayHaveSnapshot = true;
  }

  #recordSnapshot(analysis: StatementAnalysis, links: readonly NodeLink[]): void {
    if (links.includes(this.#session.nodes.primaryLink) || !takesSnapshot(analysis, "Parse"))
      return;
    if (this.#standbyWork === "nothing") this.#standbyWork = "snapshot";
    else if (this.#standbyWork === "ran") this.#standbyWork = "read";
  }

  onExecute(analysis: StatementAnalysis, links: readonly NodeLink[]): void {
    this.join(links);
    if (links.length > 1) this.#ranOnSeveral = true;
    if (affectsAllNodes(analysis)) this.epoch++;
    if (isTwoPhase(analysis)) this.endsTransaction = true;
    if (links.includes(this.#session.nodes.primaryLink)) {
      const { kind } = analysis.statement;
      if (kind === "select" || kind === "write" || endsWithoutChain(analysis))
        this.#standbyWork = "nothing";
      else if (mustPrecedeQueries(analysis)) this.#mirrorOnPrimary();
      if (!affectsAllNodes(analysis)) this.#primaryWork = "ran";
      else if (this.#primaryWork !== "ran") this.#primaryWork = "set";
      return;
    }
    const reads = this.#standbyWork === "snapshot" || takesSnapshot(analysis, "Execute");
    if (this.#standbyWork !== "read") this.#standbyWork = reads ? "read" : "ran";
  }

  /** The primary executes a portal created by SQL, which may write. */
  onExecuteUnknown(): void {
    this.#primaryWork = "ran";
  }

  /**
   * Runs a statement on the primary that matches what the segment has run elsewhere. Otherwise the primary
   * would accept statements that PostgreSQL refuses after a query, such as a change of the isolation level
   * or COMMIT PREPARED.
   */
  #mirrorOnPrimary(subject?: typeof BEFORE_QUERY): boolean {
    const { transaction, nodes, responses, out } = this.#session;
    const work = this.#standbyWork;
    if (transaction.isOpen || work === "nothing") return false;
    this.#standbyWork = "nothing";
    const { kinds, messages } = equivalents[work];
    for (const kind of kinds) responses.expectInternal(kind, nodes.primaryLink, subject);
    out.send(nodes.primaryLink, messages);
    return true;
  }

  // ---------------------------------------------------------------- simple queries

  /**
   * Prepares an open segment for a simple query. A segment on the primary is one implicit transaction with
   * the query, so the query must go there too. A segment of reads on another node is closed first, unless
   * the query depends on these reads. When the segment has failed, the query is discarded with it.
   */
  beforeQuery(analysis: StatementAnalysis): NodeLink | "wait" | undefined {
    const { responses, nodes } = this.#session;
    const open = this.links;
    if (open.length === 0) return undefined;
    if (!responses.empty && responses.pipeline?.hasOnlyCloses !== true) return "wait";
    if (mustPrecedeQueries(analysis) && this.#mirrorOnPrimary(BEFORE_QUERY)) {
      this.join(nodes.primaryOnly);
      return "wait"; // after a cancel error the server would skip the Query
    }
    if (!open.includes(nodes.primaryLink)) this.close();
    else if (open.length === 1 || !this.#leavesBlockToPrimary(analysis)) return nodes.primaryLink;
    // Without a Sync the primary does not report that the block has begun.
    else if (!this.#session.transaction.isOpen) this.close(true);
    else for (const link of open) if (link !== nodes.primaryLink) this.#endOn(link);
    return "wait";
  }

  /** Whether pgpool must end the transaction block on the other nodes, which it cannot do within their segment. */
  #leavesBlockToPrimary({
    containsTransactionEnd,
    onlySettings,
    savepointsWithin,
  }: StatementAnalysis): boolean {
    if (this.#session.transaction.status === "I" || !this.#ranOnSeveral) return false;
    return (containsTransactionEnd && !onlySettings) || savepointsWithin === "some";
  }

  /**
   * A simple query goes to `links` and ends the segment there. On the other nodes the segment ends with the
   * query. It ends at once when it has only read, as its locks could keep a standby from replaying the
   * changes of the query.
   */
  querySent(links: readonly NodeLink[], analysis: StatementAnalysis): void {
    const open = this.links;
    const onlyReads = !this.#ranOnSeveral;
    this.ended(links);
    this.#leftOpen = open.filter((link) => link.inSegment);
    if (onlyReads && mayLockTables(analysis)) {
      for (const link of this.#leftOpen) this.#endOn(link);
      this.#leftOpen = noLinks;
    }
    // No ReadyForQuery has shown a COMMIT of the segment. With the old status these nodes could fail a block that the query begins.
    if (this.#session.transaction.status === "I")
      for (const link of this.#leftOpen) link.assumeStatus(IDLE);
    if (this.#leftOpen.length > 0) this.#session.nodes.blockNext("all");
  }

  /** Applies the outcome of the query that ended the segment to the other nodes. */
  queryEnded(isUndone: boolean): void {
    if (this.#leftOpen.length === 0) return;
    const { responses, nodeTransactions } = this.#session;
    for (const link of this.#leftOpen) {
      if (responses.links[link.id] !== link) continue;
      if (isUndone && !link.skipping) nodeTransactions.fail(link);
      this.#endOn(link);
    }
    this.#leftOpen = noLinks;
  }

  // ---------------------------------------------------------------- ending

  #endOn(link: NodeLink): void {
    sendSync(this.#session, link);
    link.leaveSegment();
  }

  /** The segment has been ended on these nodes. */
  ended(links: readonly NodeLink[]): void {
    for (const link of links) link.leaveSegment();
    this.number++;
    this.#primaryWork = "nothing";
    this.#standbyWork = "nothing";
    this.endsTransaction = false;
    this.#ranOnSeveral = false;
    this.#holds = "nothing";
    this.mayHaveSnapshot = false;
  }

  /**
   * Ends the segment with internal Syncs. `forQuery`: their error becomes the waiting Query's
   * response.
   */
  close(forQuery = false): void {
    const { responses, nodes, out } = this.#session;
    const open = this.links;
    for (const link of open) {
      const visibility = forQuery && link === nodes.primaryLink ? "errors" : "nothing";
      responses.expectInternal("Sync", link, undefined, visibility);
      out.send(link, syncMessage);
    }
    this.ended(open);
  }

  /**
   * Ends a waiting Query and its segment after an error. `link` is the node on which an internal
   * message failed, if the error is not pgpool's.
   */
  failQuery(link?: NodeLink): void {
    const { responses, nodes, out } = this.#session;
    const open = this.links;
    this.fail(link);
    responses.expect("Sync", nodes.mainOf(open), open, undefined);
    for (const each of open) out.send(each, syncMessage);
    this.ended(open);
  }

  /** Ends the segment without committing its work, as the client disconnects or its Query has failed. */
  abort(): void {
    if (this.#primaryWork !== "nothing") this.fail();
    this.close();
  }

  /** Aborts the segment on all its nodes other than `except`. */
  fail(except?: NodeLink): void {
    for (const link of this.links) {
      if (link !== except && !link.skipping) this.#session.nodeTransactions.fail(link);
    }
  }

  /**
   * The server has read a Sync that COPY might have ignored. So the segment ends on the other nodes too.
   */
  syncOthers(links: readonly NodeLink[]): void {
    for (const link of this.links) if (!links.includes(link)) this.#endOn(link);
  }

  /** Fails the segment with an error generated by pgpool. Requires that no response is pending. */
  reject(error: Uint8Array): true {
    const { responses, nodes, transaction, nodeTransactions } = this.#session;
    responses.toClient(error);
    this.discardUntilSync();
    this.fail();
    if (transaction.isOpen && !nodes.primaryLink.skipping) nodeTransactions.failOnPrimary();
    return true;
  }

  // ---------------------------------------------------------------- while it is open

  /** Sends Flush, since the server buffers responses until Sync. */
  flushPending(): void {
    for (const link of this.links) {
      if (link.queue.size > 0) this.#session.out.send(link, flushMessage);
    }
  }

  /**
   * Releases standby locks while the client delays its Sync, since they would block WAL replay. A
   * pooled connection can then be released too. Requires that no response is pending.
   */
  releaseLocks(): void {
    if (this.#holds !== "locks") return;
    this.#holds = "nothing";
    for (const link of this.links) {
      if (link === this.#session.nodes.primaryLink || link.skipping || link.status !== IDLE)
        continue;
      sendSync(this.#session, link); // the client's segment stays open
      if (this.#session.nodes.isPooled) link.leaveSegment();
    }
  }
}
