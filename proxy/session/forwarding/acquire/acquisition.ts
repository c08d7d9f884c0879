/**
 * Gives a routed message a connection that is compatible with it and has the client's transaction
 * block. A block that is elsewhere moves: it is rolled back there, and replayed ahead of the message.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { toErrorResponse } from "../../../../core/wire/backend.ts";
import { maySetTransactionMode } from "../../../protocol/effects.ts";
import type { NodeLink } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { Protocol } from "../../../routing/route.ts";
import type { BlockLog } from "../../../transaction/block_log.ts";
import type { BlockUse, Target } from "../../../transaction/block_use.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { InternalWait } from "../queue/internal_wait.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Follower } from "../transactions/block_replay.ts";
import { mayFollowReplay } from "../transactions/block_replay.ts";
import type { Rejections } from "../transactions/rejections.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";

type AcquisitionContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "transaction" | "cache" | "primaryLink" | "resume"
> & {
  readonly block: TransactionBlock;
  readonly transactions: TransactionManager;
  readonly nodes: SessionNodes;
  readonly internalQueries: InternalQueries;
  readonly internalWait: InternalWait;
  readonly rejections: Rejections;
  readonly segment: Segment;
};

/** The model of the catalogs can be out of date, so a read may have written. */
const hasOnlyReadSql = "SELECT pg_catalog.txid_current_if_assigned() IS NULL";

export class Acquisition {
  readonly #session: AcquisitionContext;
  #isRejecting = false;

  constructor(session: AcquisitionContext) {
    this.#session = session;
  }

  /** Returns false if the message must wait. Otherwise it must be sent at once. */
  acquire(target: Target, statement: StatementText | undefined, follower: Follower): boolean {
    const { block, internalQueries, nodes, segment, transaction } = this.#session;
    const { link, use } = target;
    const analysis = statement?.analysis;
    const protocol = follower === "query" ? "simple" : "extended";
    if (!this.#checkConnection(link, use, analysis, protocol)) return false;
    if (block.mustMoveFor(target)) {
      if (!this.#move(link, use, statement, follower)) return false;
    } else if (transaction.isOpen && segment.isOpen && !link.inSegment) return this.#closeSegment();
    else if (!nodes.mayFollow(link, analysis) || this.#rejects(link, statement)) return false;
    else if (use !== "alone" && this.#lacksSnapshotFor(link, analysis)) {
      return internalQueries.row(link, "SELECT", protocol, () => {
        block.hasUnseenRead = false;
      });
    }
    this.#session.transactions.onMessage(target, statement);
    return true;
  }

  /** Whether the server would accept a change of the transaction's modes only because it missed a read. */
  #lacksSnapshotFor(link: NodeLink, analysis: StatementAnalysis | undefined): boolean {
    if (analysis === undefined || !maySetTransactionMode(analysis) || link.hasFailed) return false;
    const { block, cache, transaction } = this.#session;
    block.hasUnseenRead ||= cache?.takeUnseen() === true;
    return block.hasUnseenRead && transaction.isOpen && transaction.pendingBoundary !== "end";
  }

  /** Takes the next step to leave a pooled connection that is incompatible with the statement. True if there is none. */
  #checkConnection(
    link: NodeLink,
    use: BlockUse,
    analysis: StatementAnalysis | undefined,
    protocol: Protocol,
  ): boolean {
    const { block, ports, responses, segment } = this.#session;
    const { leases } = ports;
    const log = block.replayLog;
    this.#announce(use);
    if (leases?.isCompatible === undefined) return true;
    if (log === undefined) {
      const mayEndSegment = block.hasJustEnded && segment.isOpen;
      return !mayEndSegment || leases.isCompatible(link) || this.#closeSegment();
    }
    const { chosenFor } = block;
    const isChosen = chosenFor?.use === use && chosenFor.analysis === analysis;
    if (isChosen || use === "none" || block.transactionStatus === "E") return true;
    if (leases.isFree(link.id)) block.chosenFor = { analysis, use };
    if (leases.isCompatible(link)) return true;
    if (!responses.empty || segment.isOpen) return this.#closeSegment();
    if (link === block.link) return this.#leaveChecked(link, log, protocol);
    block.chosenFor = { analysis, use };
    leases.inspectNow();
    ports.soon(() => this.#session.resume());
    return false;
  }

  #announce(use: BlockUse): void {
    const log = this.#session.block.replayLog?.entries;
    this.#session.ports.leases?.setBlock?.(log !== undefined && use !== "fix", log);
  }

  /** Always returns false. */
  #leaveChecked(link: NodeLink, log: BlockLog, protocol: Protocol): false {
    const { block, internalQueries, internalWait, ports, router, transaction, transactions } =
      this.#session;
    const values = log.computedValuesSql;
    if (block.state.name === "fixed" && (!transaction.readOnlyTransaction || values.length > 0)) {
      const sql = [hasOnlyReadSql, ...values].join(", ");
      return internalQueries.row(link, sql, protocol, (row) => {
        if (row?.[0] !== "t") return block.forbidReplay();
        log.logComputedValues(row.slice(1), (each) => router.analysis(each));
        block.onOpened(link, log, false);
      });
    }
    block.isMoving = true;
    // The pool has seen the block's settings, but does not see this rollback.
    if (log.needsPrimary) ports.leases?.state.ranUnknown(link.id);
    transactions.rollBack(link, log, false);
    internalWait.begin();
    return false;
  }

  /** Fails a statement that would see another client's state, unless a pending response may free the connection. */
  #rejects(link: NodeLink, statement: StatementText | undefined): boolean {
    const { ports, rejections, responses } = this.#session;
    const conflict = statement && !link.hasFailed ? ports.leases?.conflictOn?.(link) : undefined;
    if (conflict === undefined) return false;
    if (this.#isRejecting || !responses.empty) return true;
    this.#isRejecting = true;
    ports.soon(() => {
      this.#isRejecting = false;
      rejections.waitingAndResume(toErrorResponse(conflict));
    });
    return true;
  }

  /** Takes the next step of a move. Returns whether the client's message may follow it. */
  #move(
    link: NodeLink,
    use: BlockUse,
    statement: StatementText | undefined,
    follower: Follower,
  ): boolean {
    const { block, internalWait, nodes, ports, responses, segment, transactions } = this.#session;
    block.isMoving ||= block.link !== undefined;
    // BEGIN would adopt the segment's snapshot.
    if (!responses.empty || segment.isOpen) return this.#closeSegment();
    transactions.leaveServer();
    if (responses.empty && nodes.mayFollow(link, statement?.analysis)) {
      if (this.#rejects(link, statement)) return false;
      const isFollowed =
        statement !== undefined &&
        follower !== "nothing" &&
        mayFollowReplay(statement.analysis) &&
        block.state.name === "declared" &&
        !this.#lacksSnapshotFor(link, statement.analysis);
      transactions.openOn(link, use, isFollowed);
      if (isFollowed) {
        if (follower === "segment") link.joinSegment();
        // The replay has announced its own statements.
        ports.leases?.beforeStatement(statement.analysis, statement.sql, false);
        this.#announce(use);
        return true;
      }
    }
    if (!responses.empty) internalWait.begin();
    return false;
  }

  /** Within a block, an early Sync has no effect. Always returns false. */
  #closeSegment(): false {
    const { responses, segment } = this.#session;
    if (responses.empty) segment.close();
    return false;
  }

  /**
   * Gives a server the block of an idle client, if a connection is free. Its now() and the server's
   * timeouts then count from about the client's BEGIN.
   */
  openIfIdle(): void {
    const { block, nodes, ports, responses, router, segment, transactions } = this.#session;
    if (block.state.name !== "declared" || block.isLazy || !responses.empty || segment.isOpen)
      return;
    const link = responses.links[router.expectedNode];
    if (link?.connection !== "open" || transactions.mayBeEvicted) return;
    this.#announce("none");
    if (nodes.mayFollow(link)) transactions.openOn(link, "none", false);
    else ports.leases?.acquire(undefined); // the client does not wait for this
  }
}
