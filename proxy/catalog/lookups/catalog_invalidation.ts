/** Follows a session's statements, and invalidates the private and shared entries that they outdate. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isRollbackTo, transactionEndOf } from "../../../core/sql/analysis/transaction_end.ts";
import type { FunctionName } from "../../../core/sql/syntax/parse_tree.ts";
import type { DatabaseCatalog } from "../database_catalog.ts";
import { routingFactsOf } from "../routing_facts.ts";
import type { CatalogAccess } from "./catalog_access.ts";
import type { CatalogVisibility } from "./catalog_visibility.ts";
import type { DatabaseMetadata } from "./database_metadata.ts";
import type { LookupQueries } from "./lookup_queries.ts";
import type { SessionColumns } from "./session_columns.ts";
import type { SessionModel } from "./session_model.ts";
import type { TemporaryObjects } from "./temporary_objects.ts";

export interface DdlListener {
  /** Undefined means all databases. */
  recordDdl(database: string | undefined): void;
}

export interface RoutingClient {
  /** Whether routes or cached results depend on the model. */
  readonly routesByCatalog: boolean;
}

type Parts = {
  readonly database: DatabaseCatalog;
  readonly catalogAccess: CatalogAccess;
  readonly visibility: CatalogVisibility;
  readonly model: SessionModel;
  readonly temporaries: TemporaryObjects;
  readonly columns: SessionColumns;
  readonly queries: LookupQueries;
};

export class CatalogInvalidation {
  readonly #parts: Parts;
  readonly #listener: DdlListener;
  readonly #client: RoutingClient;
  readonly #shared: DatabaseMetadata;
  /** The transaction ran DDL, if only on temporary objects. A rollback can undo it. */
  #ranAnyDdl = false;
  /** Separate because the success of PREPARE TRANSACTION may be recorded after the transaction ends. */
  #ranDdlSincePrepare = false;
  /** The transaction has called a function that the model does not know. */
  #mayHaveRunDdl = false;

  constructor(
    parts: Parts,
    listener: DdlListener,
    client: RoutingClient,
    shared: DatabaseMetadata,
  ) {
    this.#parts = parts;
    this.#listener = listener;
    this.#client = client;
    this.#shared = shared;
  }

  /** Invalidates the entries of this database in all sessions. */
  invalidateDatabase(): void {
    this.#listener.recordDdl(this.#shared.name);
  }

  onSent(analysis: StatementAnalysis): void {
    const { model, visibility } = this.#parts;
    model.onSent();
    visibility.onSent(analysis);
    // The server releases locks before it responds to COMMIT, so blocked statements can complete first.
    if (visibility.ranDdl && transactionEndOf(analysis.statement) === "commit")
      this.invalidateDatabase();
  }

  /** The statement may have run DDL or ended the transaction. */
  onSuccess(analysis: StatementAnalysis, inTransaction: boolean): void {
    const { visibility, catalogAccess, temporaries } = this.#parts;
    if (inTransaction) visibility.onSuccessInBlock(analysis);
    // Other statements outside of a block may be part of a segment, which is one transaction up to its Sync.
    else if (analysis.statement.kind === "transaction") this.transactionEnded();
    this.#trackTwoPhase(analysis);
    catalogAccess.onSettingChanges(analysis.settingChanges);
    temporaries.onSuccess(analysis);
    this.trackDdl(analysis, inTransaction);
  }

  trackDdl(analysis: StatementAnalysis, inTransaction: boolean): void {
    const { visibility, model, temporaries, columns } = this.#parts;
    if (this.#ranAnyDdl && (analysis.multiStatement || isRollbackTo(analysis.statement))) {
      // ROLLBACK TO may have undone DDL.
      columns.dropTransactionEntries();
      model.reset();
      temporaries.invalidate();
    }
    const runsDdl = analysis.userFunctions.length > 0 && this.#recordCalls(analysis.userFunctions);
    if (analysis.ddlScope === "nothing" && !runsDdl) return;
    columns.onDdl();
    temporaries.invalidate();
    this.#ranAnyDdl = true;
    if ((analysis.ddlScope === "temporary" || temporaries.takeDropped(analysis)) && !runsDdl)
      return;
    if (analysis.ddlScope === "databases") this.#listener.recordDdl(undefined);
    visibility.ranDdl = true;
    this.#ranDdlSincePrepare = true;
    model.reset();
    columns.dropTransactionEntries();
    // Other sessions may read the catalogs before the commit, which in a pipeline is at Sync. So
    // invalidate now and again at transaction end.
    if (!inTransaction) this.invalidateDatabase();
  }

  /** Returns whether one of these functions is known to run DDL. */
  #recordCalls(calls: readonly FunctionName[]): boolean {
    // Otherwise only isolation uses the model, and functions that create partitions must not outdate it.
    if (!this.#client.routesByCatalog) return false;
    const { model } = this.#parts;
    const last = model.source.model;
    for (const called of calls) {
      const info = last && routingFactsOf(last).function(called);
      if (info?.mayRunDdl) return true;
      this.#mayHaveRunDdl ||= model.shared("function", called) === undefined;
    }
    return false;
  }

  /** A prepared transaction's DDL becomes visible at COMMIT PREPARED, which any session may run. */
  #trackTwoPhase({ statement, multiStatement }: StatementAnalysis): void {
    if (statement.kind !== "transaction" || statement.control.kind !== "two_phase") return;
    const { step, gid } = statement.control;
    const isDdlFree = this.#shared.takeDdlFree(gid);
    if (step === "commit_prepared" && !isDdlFree)
      this.#shared.preservingDdlFree(() => this.invalidateDatabase());
    if (step !== "prepare" || multiStatement) return;
    if (!this.#ranDdlSincePrepare) this.#shared.recordDdlFree(gid);
    this.#ranDdlSincePrepare = false;
  }

  /** ReadyForQuery has the status "idle": a transaction has ended. */
  transactionEnded(): void {
    const { database, catalogAccess, visibility, model, temporaries, columns, queries } =
      this.#parts;
    const { ranDdl } = visibility;
    queries.transactionEnded();
    catalogAccess.transactionEnded();
    visibility.transactionEnded();
    columns.dropTransactionEntries();
    if (model.isPrivate) model.onTransactionEnd();
    if (this.#mayHaveRunDdl) database.suspect();
    if (this.#ranAnyDdl) temporaries.invalidate();
    this.#mayHaveRunDdl = this.#ranAnyDdl = false;
    if (ranDdl) this.invalidateDatabase();
  }
}
