/**
 * Native replication: the internal transaction block that wraps the client's implicit transaction.
 * It holds locks on the main node until all nodes have run the statements, and rolls back if any
 * node fails.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { convertNames } from "../../../core/sql/syntax/any_encoding.ts";
import { catalogAccessSql } from "../../catalog/lookups/catalog_access.ts";
import { beginsTransaction, isCallOrDo, needsBlock } from "../../protocol/effects.ts";
import { cancelled } from "../../protocol/messages.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import { isAtomicProcedure, procedureSourcesSql } from "./atomic_procedures.ts";
import type { CommitCoordinator } from "./commit_coordinator.ts";
import { commitsInternal } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { NodeRequest, ReplicaGroupHost, Script } from "./scripts.ts";

const INSUFFICIENT_PRIVILEGE = "42501";

export class InternalTransaction {
  readonly #host: ReplicaGroupHost;
  readonly #group: ReplicaGroup;
  readonly #coordinator: CommitCoordinator;
  #hasOnlyCallOrDo = false;

  constructor(host: ReplicaGroupHost, group: ReplicaGroup, coordinator: CommitCoordinator) {
    this.#host = host;
    this.#group = group;
    this.#coordinator = coordinator;
  }

  /**
   * Ends or begins the block as the request requires. Returns whether one was begun, or an error
   * that fails the request.
   */
  *prepare(request: NodeRequest, targets: readonly Replica[]): Script<boolean | Uint8Array> {
    const group = this.#group;
    const error =
      group.internal && request.executes ? yield* this.#beforeExecute(request) : undefined;
    if (error !== undefined) return error;
    const opens = yield* this.#isNeeded(request, targets);
    if (opens === true) group.setInternalState("open");
    if (request.needsTransaction)
      this.#hasOnlyCallOrDo =
        isCallOrDo(request.analysis) && (opens === true || this.#hasOnlyCallOrDo);
    return opens;
  }

  /** Returns whether the request needs a new block, or an error that fails it. */
  *#isNeeded(request: NodeRequest, targets: readonly Replica[]): Script<boolean | Uint8Array> {
    const { analysis, executes, last, needsTransaction } = request;
    const group = this.#group;
    if (group.internal || group.main?.status !== IDLE) return false;
    const mayDiffer = executes && (targets.length > 1 || group.isSnapshotMode);
    if (analysis.blockBehavior === "refused")
      return mayDiffer && (yield* this.#isAtomicCall(analysis));
    // the following messages belong to the same transaction, wherever they go
    return (!last && needsTransaction) || (mayDiffer && analysis.blockBehavior === "transactional");
  }

  /**
   * Handles transaction control after other work in the segment, while only the internal block is
   * open. As in PostgreSQL, BEGIN adopts that work and COMMIT commits it. A statement that requires
   * a block fails and rolls it back. The internal block also ends before a query string with
   * transaction control, and before a CALL or DO that may commit if only CALL and DO preceded it.
   * Returns any error from ending the block.
   */
  *#beforeExecute({ analysis, protocol }: NodeRequest): Script<Uint8Array | undefined> {
    if (beginsTransaction(analysis) && !analysis.multiStatement) {
      this.#host.router.transaction.internalState = "adopted";
      return undefined;
    }
    if (analysis.blockBehavior !== "refused" || analysis.statement.kind === "unparsable")
      return undefined;
    // A CALL or DO that commits would fail in the block. After other writes the block stays open,
    // so that the error rolls them back.
    if (isCallOrDo(analysis) && this.#hasOnlyCallOrDo) {
      const isAtomic = yield* this.#isAtomicCall(analysis);
      if (isAtomic === false) return yield* this.#coordinator.finish(protocol);
      return isAtomic === true ? undefined : isAtomic;
    }
    const commits = commitsInternal(analysis);
    // PostgreSQL rejects the same statements in a block, and the error rolls back earlier work, as
    // in a pipeline.
    const isError =
      analysis.statement.kind === "transaction" || (needsBlock(analysis) && !this.#isBlock);
    if (!commits && !isError) return undefined;
    if (!commits) this.#group.markRollbackOnly();
    const error = yield* this.#coordinator.finish(protocol);
    return commits ? error : undefined;
  }

  /** Since PostgreSQL 18, statements after the first in a pipeline run in a transaction block. */
  get #isBlock(): boolean {
    const { main } = this.#group;
    return main !== undefined && this.#host.replication.majorOf(main) >= 18;
  }

  /**
   * Returns whether the called procedure cannot commit, or the lookup's error (e.g. a cancel). Not
   * cached, since a stale result would make the CALL fail.
   */
  *#isAtomicCall({ procedure }: StatementAnalysis): Script<boolean | Uint8Array> {
    if (procedure === undefined) return false;
    const group = this.#group;
    const { encoding, catalog } = this.#host.router;
    const { catalogAccess } = catalog;
    const sql = convertNames(encoding, procedureSourcesSql(procedure));
    const cancelsBefore = group.cancels.clientCount;
    for (let { main } = group; main !== undefined; { main } = group) {
      if (catalogAccess.isGranted === false) return false;
      const checksAccess = group.internal && catalogAccess.isGranted === undefined;
      const response = yield* group.queryRow(
        main,
        checksAccess ? `SELECT ${catalogAccessSql}` : sql,
      );
      if (response === undefined || catalogAccess.record(response.values?.[0])) continue;
      const { values, error } = response;
      if (error === undefined && group.cancels.clientCount > cancelsBefore) return cancelled;
      if (error === undefined) return isAtomicProcedure(values?.[0]);
      catalogAccess.invalidate();
      // A user who may not read pg_proc may still call the procedure, unless the error has made the block fail.
      return fieldOf(error, "C") === INSUFFICIENT_PRIVILEGE && !group.internal ? false : error;
    }
    return yield* group.terminateNoNodes();
  }
}
