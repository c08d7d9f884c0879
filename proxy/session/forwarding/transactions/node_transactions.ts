/**
 * Keeps the client's transaction in the same state on all of its nodes: when it has failed or ended on one
 * node, it fails or ends on the others.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import type { RouteReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import {
  isChained,
  isRollbackTo,
  transactionEndOf,
} from "../../../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import type { ClientTransaction, FailureOrigin } from "../../../routing/client_transaction.ts";
import type { Protocol } from "../../../routing/route.ts";
import { recordSavepointsOnPrimary, setsSessionScope } from "../../../routing/session_routing.ts";
import {
  beginsTransaction,
  isSavepoint,
  mayBeMultiStatement,
  maySet,
  maySetTransactionMode,
} from "../../protocol/effects.ts";
import {
  closeAndRun,
  closeAndRunKinds,
  INTERNAL_NAME,
  parseOf,
} from "../../protocol/internal_messages.ts";
import { queryMessage } from "../../protocol/messages.ts";
import {
  endsRequest,
  FAILED,
  FORCED_ABORT,
  IDLE,
  IN_TRANSACTION,
  type NodeLink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import { commitOf, endsTransaction, isTwoPhase, mayEnd } from "../../protocol/transaction_ends.ts";
import type { SessionRouter } from "../../router/router.ts";
import type { SessionNodes } from "../dispatch/nodes.ts";
import type { Outbound } from "../dispatch/outbound.ts";
import { sendSync } from "../internal_queries/internal_sends.ts";
import { executedAnalysis, isEndPending } from "../responses/pending_statements.ts";
import type { Responses } from "../responses/responses.ts";
import { BEFORE_QUERY } from "../responses/subjects.ts";
import { UninspectedSettings } from "../settings/uninspected_settings.ts";

/** Deliberately invalid SQL that aborts the transaction and explains why in the server log. */
const abortMessage = parseOf(INTERNAL_NAME, "pgpool: aborting transaction after an earlier error");
const endMessages = { commit: queryMessage("COMMIT"), rollback: queryMessage("ROLLBACK") } as const;
const anyQuery = queryMessage("SELECT 1");
const queryKinds = ["Query"] as const;
const runMessages = closeAndRun("SELECT 1");

interface Leases {
  readonly rejectsBlocks: boolean;
  rejectBlock(): void;
}

interface SessionDeps {
  readonly ports: { readonly leases?: Leases | undefined };
  readonly responses: Responses;
  readonly out: Outbound;
  readonly router: SessionRouter;
  readonly transaction: ClientTransaction;
  readonly nodes: SessionNodes;
  readonly segment: { readonly isOpen: boolean };
  readonly cache: { takeUnseen(): boolean } | undefined;
  readonly observer: { toNode(node: NodeId, statement: string): void } | undefined;
  /** An internal query destroyed the unnamed statement on this node. */
  onInternalQuery(link: NodeLink): void;
}

export class NodeTransactions {
  readonly #session: SessionDeps;

  constructor(session: SessionDeps) {
    this.#session = session;
  }

  // ---------------------------------------------------------------- state that depends on the
  // outcome

  /** Whether the transaction sent a session-level SET, which persists on each node that commits. */
  mayHaveSet = false;
  /** Whether ROLLBACK TO might repair the transaction after an error. */
  mayHaveSavepoint = false;

  /** Called when a client statement is sent for execution. */
  onSent(analysis: StatementAnalysis): void {
    this.mayHaveSet ||= setsSessionScope(analysis);
    this.mayHaveSavepoint ||= analysis.multiStatement || isSavepoint(analysis);
    if (this.#session.ports.leases?.rejectsBlocks === true)
      this.#mayBeRejected ||=
        beginsTransaction(analysis) ||
        mayBeMultiStatement(analysis) ||
        analysis.statement.kind === "execute";
  }
  /** Whether the request may leave a transaction block open under statement pooling. */
  #mayBeRejected = false;

  /**
   * Called after a client Query or Sync. Blocks messages that could run in a rejected transaction
   * block.
   */
  requestSent(): void {
    if (this.#mayBeRejected) this.#session.nodes.blockNext("all");
    this.#mayBeRejected = false;
  }

  /**
   * The flags persist while a segment is open, since a BEGIN would make its statements part of a
   * block.
   */
  onDrained(): void {
    const { ports, segment, transaction } = this.#session;
    transaction.pendingBoundary = "none";
    if (transaction.isOpen) {
      if (ports.leases?.rejectsBlocks === true) ports.leases.rejectBlock();
      else if (this.#hasLostSnapshot && !segment.isOpen) this.failOnPrimary();
      return;
    }
    if (!segment.isOpen) this.mayHaveSet = this.mayHaveSavepoint = false;
    this.endElsewhere();
  }

  /** Whether ROLLBACK TO has repaired a transaction whose snapshot was on a lost node. */
  get #hasLostSnapshot(): boolean {
    const { responses, router, transaction } = this.#session;
    const node = this.mayHaveSavepoint ? router.snapshotNode : undefined;
    if (node === undefined || responses.links[node] !== undefined) return false;
    return responses.empty && transaction.reportedStatus === "T";
  }

  /**
   * The main node rejected or skipped a message that `link` ran. Returns whether their settings now
   * differ permanently.
   */
  hasDivergedSettings(pending: PendingResponse, link: NodeLink): boolean {
    const analysis = executedAnalysis(pending);
    if (analysis === undefined) return false;
    if (discardsAll(analysis.statement)) return true;
    if (transactionEndOf(analysis.statement) === "commit") return this.mayHaveSet;
    return pending.kind === "Query" && link.status === IDLE && setsSessionScope(analysis);
  }

  // ---------------------------------------------------------------- failing

  /**
   * Makes the transaction on this node fail because it has failed on another one. The server then refuses
   * the following statements itself, and COMMIT rolls back on all nodes. The client's prepared statements
   * and portals stay, even the unnamed ones.
   */
  fail(link: NodeLink): void {
    const { responses, out } = this.#session;
    responses.expectInternal("Parse", link, FORCED_ABORT);
    out.send(link, abortMessage);
    link.skipUntilSync();
    if (!link.inSegment) sendSync(this.#session, link, FORCED_ABORT);
  }

  /** A part of the transaction has failed without the primary: on a lost node, or in pgpool. */
  failOnPrimary(): void {
    const { router, nodes } = this.#session;
    router.onError("elsewhere", true);
    this.fail(nodes.primaryLink);
  }

  /**
   * Like `failOnPrimary`, in an open segment. The primary skips the remaining messages, so the
   * client receives `error` first.
   */
  failSegment(error: Uint8Array): void {
    const { responses, out, nodes } = this.#session;
    const pending = responses.expectInternal("Parse", nodes.primaryLink, undefined, "errors");
    pending.errorOverride = error;
    out.send(nodes.primaryLink, abortMessage);
  }

  /** Aborts the transaction on all other nodes after an error at `where`. */
  failEverywhere(where: FailureOrigin): void {
    const { router, responses } = this.#session;
    router.onError(where, true);
    for (const link of responses.links) {
      if (link?.status !== IN_TRANSACTION || link.skipping) continue;
      if (!isEndPending(responses, link)) this.fail(link);
    }
  }

  /**
   * Only a statement that ends the failed transaction can succeed in it. The next ReadyForQuery shows the
   * new status.
   */
  onRecovered(links: readonly NodeLink[]): void {
    for (const link of links) {
      if (link.status === FAILED && !link.skipping) link.assumeStatus(IN_TRANSACTION);
    }
  }

  // ---------------------------------------------------------------- settings under transaction
  // pooling

  /** Created when a node first misses a SET. */
  #uninspected: UninspectedSettings | undefined;

  onSuccess(analysis: StatementAnalysis, links: readonly NodeLink[]): void {
    // No SET or SAVEPOINT is pipelined to several nodes after AND CHAIN.
    if (isChained(analysis.statement) && !analysis.multiStatement)
      this.mayHaveSet = this.mayHaveSavepoint = false;
    const { nodes, router } = this.#session;
    const { isPooled, primaryLink: link } = nodes;
    if (!isPooled) return;
    if (setsSessionScope(analysis) && links.length < router.cluster.nodes.length) {
      this.#uninspected ??= new UninspectedSettings(router);
      this.#uninspected.onSet(links);
    }
    if (link.uninspected === "committed") return;
    if (maySet(analysis) && links.includes(link)) link.uninspected = "uncommitted";
    if (link.uninspected === "nothing") return;
    if (commitOf(analysis) === "rollback") link.uninspected = "nothing";
    else if (mayEnd(analysis)) this.onTransactionEnd();
  }

  /** The client's transaction has ended, and may have committed what was set in it. */
  onTransactionEnd(): void {
    const link = this.#session.nodes.primaryLink;
    if (link.uninspected === "uncommitted") link.uninspected = "committed";
  }

  /**
   * Whether this primary may have committed an uninspected setting. Includes statements that
   * `onSuccess` has not seen because they are still pending on another node.
   */
  hasUnknownSettings(link: NodeLink): boolean {
    const { nodes, responses } = this.#session;
    if (link.uninspected === "committed") return true;
    if (!nodes.isPooled) return false;
    let hasSet = link.uninspected === "uncommitted";
    const firstPending = link.buffered === undefined ? link.queue.peek() : undefined;
    for (
      let i = 0, pending = responses.at(0);
      pending && pending !== firstPending;
      pending = responses.at(++i)
    ) {
      if (pending.failed || !pending.links.includes(link)) continue;
      const analysis = executedAnalysis(pending);
      if (analysis !== undefined) {
        hasSet = (hasSet || maySet(analysis)) && commitOf(analysis) !== "rollback";
        // After a BEGIN, the status no longer shows that the previous request committed.
        if (hasSet && (mayEnd(analysis) || beginsTransaction(analysis))) return true;
      }
      if (hasSet && endsRequest(pending) && link.status === IDLE) return true;
    }
    return false;
  }

  /** Called when this node's settings are being inspected or its connection is released. */
  onInspected(link: NodeLink): void {
    link.uninspected = "nothing";
    if (link === this.#session.nodes.primaryLink) this.#uninspected?.onInspected();
  }

  // ---------------------------------------------------------------- reading

  /**
   * PostgreSQL rejects some statements after a query, such as an isolation level change. If another
   * node or the query cache served the read, these nodes first run an internal query to behave the
   * same. Returns whether the statement must wait for it.
   */
  propagateReads(
    analysis: StatementAnalysis,
    links: readonly NodeLink[],
    protocol: Protocol,
  ): boolean {
    const ends = endsTransaction(analysis) || isTwoPhase(analysis);
    if (!ends && !maySetTransactionMode(analysis)) return false;
    const { cache, nodes, transaction, responses, out } = this.#session;
    const wasCached = cache?.takeUnseen() === true;
    const readOn = transaction.takeUnpropagatedRead(ends);
    if (ends) return false;
    let mustWait = false;
    for (const link of links) {
      const mustRun = wasCached || (readOn !== undefined && readOn !== link.id);
      if (!mustRun || link.status !== IN_TRANSACTION || link.skipping) continue;
      // A Query would end the segment, and the primary would report settings that the statement may still undo.
      const staysInSegment =
        link.inSegment && (protocol === "extended" || link === nodes.primaryLink);
      const subject = staysInSegment && protocol === "simple" ? BEFORE_QUERY : undefined;
      for (const kind of staysInSegment ? closeAndRunKinds : queryKinds)
        responses.expectInternal(kind, link, subject);
      out.send(link, staysInSegment ? runMessages : anyQuery);
      mustWait ||= subject !== undefined;
    }
    return mustWait;
  }

  // ---------------------------------------------------------------- ending

  /**
   * Replication lag or a drain can move reads mid-transaction. Savepoints and the transaction end
   * must still reach the former node, or it could stay aborted. A node that ran a SET in this
   * segment also gets the BEGIN, since the transaction decides whether that SET persists.
   */
  withFormerReaders(
    analysis: StatementAnalysis,
    reason: RouteReason,
    links: readonly NodeLink[],
  ): readonly NodeLink[] {
    if (reason !== "transaction_control") return links;
    const { links: all } = this.#session.responses;
    const participates = ({ status, inSegment }: NodeLink) =>
      status === IDLE ? inSegment && this.mayHaveSet : !beginsTransaction(analysis);
    const isMissed = (link: NodeLink | undefined) =>
      link !== undefined && participates(link) && !links.includes(link);
    if (!all.some(isMissed)) return links;
    return all
      .filter((link) => link !== undefined)
      .filter((link) => links.includes(link) || isMissed(link));
  }

  /**
   * The nodes for a statement that ends or changes a transaction. When the transaction began within a query
   * string of several statements, only the primary has it. An open segment counts as a transaction, which
   * ROLLBACK undoes.
   */
  targetsOf(
    analysis: StatementAnalysis,
    links: readonly NodeLink[],
    main: NodeLink,
  ): readonly NodeLink[] {
    const ends = endsTransaction(analysis);
    if (links.length === 1) return links;
    const { isOpen, status } = this.#session.transaction;
    if (!ends && (!isOpen || status === "I")) return links; // the segment may have ended the block
    if (this.#session.responses.pipeline !== undefined) return links; // no status may show its BEGIN yet
    if (ends && analysis.onlySettings) return links; // statements after the ROLLBACK go to all nodes
    return links.filter(
      (link) => link === main || link.status !== IDLE || (ends && link.inSegment),
    );
  }

  /**
   * Whether the query must wait for pending responses. Otherwise `endByMultiStatement` would commit
   * a SET on the other nodes while the primary may be aborting.
   */
  commitsTooEarly(analysis: StatementAnalysis): boolean {
    const { responses, nodes } = this.#session;
    if (
      !this.mayHaveSet ||
      responses.empty ||
      !analysis.containsTransactionEnd ||
      analysis.onlySettings
    )
      return false;
    if (transactionEndOf(analysis.statement) !== "commit") return false;
    return responses.links.some(
      (link) => link?.isQuiescent === false && link !== nodes.primaryLink,
    );
  }

  /**
   * A multi-statement query ends the transaction on the primary alone, and may start another there.
   * The other nodes end theirs now, unless a SET depends on statements before the COMMIT, which may
   * fail.
   */
  endByMultiStatement(analysis: StatementAnalysis): void {
    const { begunOn } = this.#session.transaction;
    if (analysis.firstEndIsRollback) this.endElsewhere("rollback", true);
    else if (endsTransaction(analysis) || !this.mayHaveSet || begunOn === "primary")
      this.endElsewhere("commit", true);
    else this.#awaited = analysis;
  }
  #awaited: StatementAnalysis | undefined;

  /**
   * A multi-statement query with savepoints runs only on the primary. The other nodes could not
   * follow a later ROLLBACK TO, so they leave the transaction. A node with portals or the snapshot
   * stays, unless this query may recover an aborted transaction.
   */
  leaveSavepointsToPrimary(
    { statement, isAnalysed }: StatementAnalysis,
    hasPortals: boolean,
  ): void {
    const { responses, router, transaction } = this.#session;
    if (!transaction.isOpen) return;
    recordSavepointsOnPrimary(router.session, this.mayHaveSet);
    const mayHaveFailed = transaction.reportedStatus === "E" || !responses.empty;
    const mayRepair = mayHaveFailed && (isRollbackTo(statement) || !isAnalysed);
    if ((hasPortals || router.snapshotNode !== undefined) && !mayRepair) return;
    this.endElsewhere("rollback", true);
    transaction.onMultiStatementBegin(true);
  }

  /** If the query failed before its COMMIT, all nodes are still in the same transaction. */
  onQueryComplete(analysis: StatementAnalysis, { completed }: PendingResponse): void {
    if (this.#awaited !== analysis) return;
    this.#awaited = undefined;
    if (completed > analysis.firstEndIndex) this.endElsewhere("commit", true);
    else this.#session.transaction.onMultiStatementBegin(false);
  }

  /**
   * Ends the transaction on the other nodes when it ends only on the primary: by PREPARE
   * TRANSACTION or a multi-statement COMMIT. Unless `always` is set, skips nodes with pending
   * responses, which may already be ending it. Settings commit or roll back as on the primary.
   */
  endElsewhere(end: "commit" | "rollback" = "commit", always = false): void {
    const { responses, out, nodes, observer } = this.#session;
    for (const link of responses.links) {
      if (link === undefined || link === nodes.primaryLink || link.status === IDLE) continue;
      if (link.inSegment || (link.queue.size > 0 && !always)) continue;
      if (nodes.deferred?.end(link) === true) continue;
      responses.expectInternal("Query", link);
      observer?.toNode(link.id, end.toUpperCase());
      out.send(link, endMessages[end]);
      link.assumeStatus(IDLE); // an error handled from now on does not affect this node
      this.#session.onInternalQuery(link);
    }
  }
}
