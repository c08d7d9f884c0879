/**
 * A segment: the messages of the extended protocol between two Syncs, which are one implicit
 * transaction. Outside a block it may read on a standby before it reaches the primary, so this class
 * ends it on all its nodes: with a Sync, a simple query or an error.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { mustPrecedeQueries, takesSnapshot } from "../../../protocol/effects.ts";
import {
  closeAndRun,
  closeInternal,
  closeOf,
  flushMessage,
  INTERNAL_NAME,
  parseOf,
  syncMessage,
} from "../../../protocol/internal_messages.ts";
import type { NodeLink, Visibility } from "../../../protocol/pending_response.ts";
import { IDLE } from "../../../protocol/pending_response.ts";
import { endsWithoutChain } from "../../../protocol/transaction_ends.ts";
import { sendAbort, sendInternal, sendSync } from "./internal_sends.ts";
import type { SessionCore } from "./session_core.ts";
import { BEFORE_QUERY } from "./subjects.ts";

type SegmentContext = Pick<
  SessionCore,
  "ports" | "responses" | "out" | "transaction" | "primaryLink"
>;

/** Run on the primary to mirror the segment's work on a standby, so that it rejects what a single server would. */
const equivalents = {
  snapshot: Buffer.concat([
    closeInternal,
    parseOf(INTERNAL_NAME, "SELECT 1"),
    closeOf(INTERNAL_NAME),
  ]),
  ran: closeAndRun("SHOW transaction_isolation"),
  read: closeAndRun("SELECT 1"),
} as const;

/**
 * Standby work not yet mirrored on the primary. `snapshot`: a Parse took a snapshot. `ran`: executed
 * statements that read no data. `read`: executed reads.
 */
type StandbyWork = "nothing" | keyof typeof equivalents;

export class Segment {
  readonly #session: SegmentContext;
  /** The number of the segment. A Bind in the segment of its Parse uses the route of the Parse. */
  number = 1;
  /** Incremented when a read routed to a standby may need rerouting. */
  epoch = 0;
  /** The segment has failed, so messages are ignored until Sync. */
  #discarding = false;
  /** Whether the primary has executed a statement, so that the rest of the segment stays there. */
  #hasRunOnPrimary = false;
  #standbyWork: StandbyWork = "nothing";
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

  constructor(session: SegmentContext) {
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
    return this.mainLink !== undefined;
  }

  /** Whether a node has executed a statement in this segment. */
  get hasExecuted(): boolean {
    return this.#hasRunOnPrimary || this.#standbyWork === "ran" || this.#standbyWork === "read";
  }

  get hasPortals(): boolean {
    return this.#holds === "portals";
  }

  get staysOnPrimary(): boolean {
    return this.#hasRunOnPrimary;
  }

  /** The nodes that have received a part of the segment. */
  get links(): readonly NodeLink[] {
    return this.#session.responses.links.filter((link) => link?.inSegment) as NodeLink[];
  }

  /** The one of them that responds to the client's Sync. Only the primary can have work to commit. */
  get mainLink(): NodeLink | undefined {
    const { links, primaryLink } = this.#session.responses;
    if (primaryLink.inSegment) return primaryLink;
    for (const link of links) if (link?.inSegment) return link;
    return undefined;
  }

  // ---------------------------------------------------------------- messages

  onParse(analysis: StatementAnalysis, link: NodeLink): void {
    link.joinSegment();
    this.mayHaveSnapshot ||= takesSnapshot(analysis, "Execute");
    this.#recordSnapshot(analysis, link);
    if (this.#holds === "nothing" && analysis.readTables.length > 0) this.#holds = "locks";
  }

  onBind(analysis: StatementAnalysis, link: NodeLink): void {
    link.joinSegment();
    this.#recordSnapshot(analysis, link);
    this.#holds = "portals";
    this.mayHaveSnapshot = true;
  }

  #recordSnapshot(analysis: StatementAnalysis, link: NodeLink): void {
    if (link === this.#session.primaryLink || !takesSnapshot(analysis, "Parse")) return;
    if (this.#standbyWork === "nothing") this.#standbyWork = "snapshot";
    else if (this.#standbyWork === "ran") this.#standbyWork = "read";
  }

  onExecute(analysis: StatementAnalysis, link: NodeLink): void {
    link.joinSegment();
    if (analysis.destination === "both") this.epoch++;
    if (link === this.#session.primaryLink) {
      const { kind } = analysis.statement;
      if (kind === "select" || kind === "write" || endsWithoutChain(analysis))
        this.#standbyWork = "nothing";
      else if (mustPrecedeQueries(analysis)) this.#mirrorOnPrimary();
      this.#hasRunOnPrimary = true;
      return;
    }
    const reads = this.#standbyWork === "snapshot" || takesSnapshot(analysis, "Execute");
    if (this.#standbyWork !== "read") this.#standbyWork = reads ? "read" : "ran";
  }

  /** A node executes a portal created by SQL, which may write. */
  onExecuteUnknown(link: NodeLink): void {
    this.#hasRunOnPrimary ||= link === this.#session.primaryLink;
  }

  /**
   * Runs a statement on the primary that matches what the segment has run elsewhere. Otherwise the primary
   * would accept statements that PostgreSQL refuses after a query, such as a change of the isolation level
   * or COMMIT PREPARED.
   */
  #mirrorOnPrimary(subject?: typeof BEFORE_QUERY): boolean {
    const { transaction, primaryLink } = this.#session;
    const work = this.#standbyWork;
    if (transaction.isOpen || work === "nothing") return false;
    this.#standbyWork = "nothing";
    sendInternal(this.#session, primaryLink, equivalents[work], { subject });
    return true;
  }

  /** Whether `beforeQuery` will use the primary's connection, which the caller must acquire. */
  needsPrimaryBefore(analysis: StatementAnalysis): boolean {
    const { responses, transaction } = this.#session;
    if (this.#standbyWork === "nothing" || transaction.isOpen) return false;
    return this.isOpen && responses.empty && mustPrecedeQueries(analysis);
  }

  /**
   * Prepares an open segment for a simple query. `joined`: the segment is on the primary, and is one
   * implicit transaction with the query, which must go there too. Reads on a standby are ended first.
   */
  beforeQuery(analysis: StatementAnalysis): "none" | "joined" | "wait" {
    const { primaryLink, responses, transaction } = this.#session;
    if (!this.isOpen) return "none";
    if (!responses.empty) return "wait";
    if (this.needsPrimaryBefore(analysis) && this.#mirrorOnPrimary(BEFORE_QUERY)) {
      primaryLink.joinSegment();
      return "wait"; // after a cancel error the server would skip the Query
    }
    const isBlockElsewhere = transaction.isOpen && transaction.block.node !== primaryLink.id;
    if (!primaryLink.inSegment || isBlockElsewhere || transaction.block.isMovable) this.close();
    else this.syncOthers(primaryLink);
    return responses.empty ? "joined" : "wait";
  }

  // ---------------------------------------------------------------- ending

  /** A Sync or Query was sent to `link`. */
  endedOn(link: NodeLink): void {
    this.syncOthers(link);
    link.leaveSegment();
    this.number++;
    this.#hasRunOnPrimary = false;
    this.#standbyWork = "nothing";
    this.#holds = "nothing";
    this.mayHaveSnapshot = false;
  }

  /** Ends the segment on the other nodes. */
  syncOthers(except: NodeLink): void {
    for (const link of this.#session.responses.links) {
      if (link === undefined || link === except || !link.inSegment) continue;
      sendSync(this.#session, link);
      link.leaveSegment();
    }
  }

  /** Ends the segment with internal Syncs. `forQuery`: an error becomes the waiting Query's response. */
  close(forQuery = false): void {
    this.#sync(forQuery ? "errors" : "nothing");
  }

  #sync(visibility: Visibility): void {
    const { responses, out } = this.#session;
    const link = this.mainLink;
    if (link === undefined) return;
    responses.expect("Sync", link, undefined, visibility);
    out.send(link, syncMessage);
    this.endedOn(link);
  }

  /**
   * Ends a waiting Query and its segment after an error. `link` is the node on which an internal
   * message failed, if the error is not pgpool's.
   */
  failQuery(link?: NodeLink): void {
    this.fail(link);
    this.#sync("all");
  }

  /** Ends the segment without committing its work, as the client disconnects or its Query has failed. */
  abort(): void {
    if (this.#hasRunOnPrimary) this.fail();
    this.close();
  }

  /** Aborts the segment on the primary, unless it has failed there. A standby has nothing to undo. */
  fail(failedOn?: NodeLink): void {
    const { primaryLink: link } = this.#session;
    if (link !== failedOn && link.inSegment && !link.skipping) sendAbort(this.#session, link);
  }

  // ---------------------------------------------------------------- while it is open

  /** Sends Flush, since the server buffers responses until Sync. */
  flushPending(): void {
    const { out, responses } = this.#session;
    for (const link of responses.links)
      if (link?.inSegment && link.busy) out.send(link, flushMessage);
  }

  /**
   * Releases standby locks while the client delays its Sync, since they would block WAL replay. A
   * pooled connection can then be released too. Requires that no response is pending.
   */
  releaseLocks(): void {
    if (this.#holds !== "locks") return;
    this.#holds = "nothing";
    for (const link of this.links) {
      if (link === this.#session.primaryLink || link.skipping || link.status !== IDLE) continue;
      sendSync(this.#session, link); // the client's segment stays open
      if (this.#session.ports.leases !== undefined) link.leaveSegment();
    }
  }
}
