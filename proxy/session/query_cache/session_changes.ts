/**
 * Reports a session's table changes to the query cache, from sending a statement that may commit
 * them until its outcome is known (proxy/query_cache/table_versions.ts). With a shared cache the session
 * first registers as a writer.
 */

import type { Changes, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  inAnySchema,
  includesDdl,
  mergedChanges,
  noChanges,
  unknownWrite,
} from "../../../core/sql/analysis/cache_analysis.ts";
import { isReadOnlyBuiltin } from "../../../core/sql/analysis/session_objects.ts";
import { unqualified } from "../../../core/sql/syntax/parse_tree.ts";
import { routingFactsOf } from "../../catalog/routing_facts.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { commitOf } from "../../protocol/transaction_ends.ts";
import type { CachedDatabase, VersionedDependency } from "../../query_cache/cached_database.ts";
import type { QueryCache } from "../../query_cache/query_cache.ts";
import type { SharedResults } from "../../query_cache/shared_results.ts";
import type { PendingCommit } from "../../query_cache/table_versions.ts";
import type { InternalQueryWaits } from "../../stats/internal_query_waits.ts";
import type { ClientTransaction } from "../../transaction/client_transaction.ts";
import type { SessionRouter } from "../router/router.ts";

/** The session as the query cache sees it. */
export interface CachedSession {
  readonly ports: { readonly recorder: { readonly waits: InternalQueryWaits } };
  readonly router: SessionRouter;
  readonly responses: {
    readonly links: readonly (NodeLink | undefined)[];
    readonly empty: boolean;
    readonly clientFull: boolean;
    /** Receives the bytes sent to the client while set. */
    tap: ((bytes: Uint8Array) => void) | undefined;
  };
  readonly primaryLink: NodeLink;
  readonly transaction: ClientTransaction;
  /** Retries a waiting message that was waiting for something other than a node. */
  resume(): void;
}

/** The changes of the session that may not be committed yet. */
type ChangeState =
  | { readonly kind: "clean" }
  /** No statement was sent yet that may commit the changes. */
  | { readonly kind: "held"; readonly changes: Changes }
  /** A ROLLBACK was sent after the changes, and nothing since. */
  | { readonly kind: "undoing"; readonly changes: Changes }
  /** A statement was sent that may commit the changes. */
  | {
      readonly kind: "committing";
      readonly changes: Changes;
      readonly pendingWrite: PendingCommit;
    };

/** The tables in shared memory for which the session is registered as a writer. */
type WriterRegistration = {
  readonly versions: readonly VersionedDependency[];
  readonly changes: Changes;
};

const clean: ChangeState = { kind: "clean" };
const unregistered: WriterRegistration = { versions: [], changes: noChanges };

export class SessionChanges {
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  readonly #session: CachedSession;
  #state: ChangeState = clean;
  /** The DDL generation at the first uncommitted change. */
  #generation = 0;
  /** A message was sent that may end the transaction. */
  #mayEnd = false;
  /** The changes that a FETCH from a cursor of this session may make. */
  #cursorChanges: Changes = noChanges;
  #registration: WriterRegistration = unregistered;
  /** The functions that the transaction has called and the tables that it has written, which may have run DDL. */
  #names: Set<string> | undefined;
  #isRegistering = false;
  #isClosed = false;

  constructor(cache: QueryCache, database: CachedDatabase, session: CachedSession) {
    this.#cache = cache;
    this.#database = database;
    this.#session = session;
  }

  /** Whether the session has no uncommitted changes. */
  get isClean(): boolean {
    return this.#state.kind === "clean";
  }

  /** The uncommitted changes. */
  get uncommitted(): Changes {
    if (this.#state.kind === "clean") return noChanges;
    const { changes } = this.#state;
    return this.#generation === this.#database.generation ? changes : inAnySchema(changes);
  }

  /** Whether a statement that may commit a change is pending. */
  get areCommitting(): boolean {
    return this.#state.kind === "committing";
  }

  /** Whether a transaction is open that no running statement ends. */
  get #commitsLater(): boolean {
    return this.#session.transaction.reportedStatus === "T" && !this.#mayEnd;
  }

  /**
   * Whether a statement may be sent now. With a shared cache the session first registers as a
   * writer, then retries the message. Undefined means unknown effects.
   */
  maySend(analysis: StatementAnalysis | undefined): boolean {
    const { shared } = this.#cache;
    if (shared === undefined) return true;
    if (this.#isRegistering) return false;
    const statementChanges: Changes =
      analysis === undefined ? { kind: "all" } : this.#changesWithViews(analysis);
    const changes = mergedChanges(this.uncommitted, statementChanges);
    if (changes.kind === "nothing" || covers(this.#registration.changes, changes)) return true;
    const end = analysis === undefined ? "may" : commitOf(analysis);
    if (end === "rollback" || (end === "none" && this.#commitsLater)) return true;
    if (!shared.isReady) return true;
    this.#registerWriter(shared, changes);
    return false;
  }

  #registerWriter(shared: SharedResults, changes: Changes): void {
    const { versions } = this.#cache;
    const database = this.#database;
    this.#isRegistering = true;
    const targets = () => versions.targetsOf(database, changes);
    void shared.registerWriter(versions.commonOf(database), targets).then((more) => {
      this.#isRegistering = false;
      this.#registration = {
        versions: [...this.#registration.versions, ...more],
        changes: mergedChanges(this.#registration.changes, changes),
      };
      if (this.#isClosed) this.#unregisterWriter();
      else this.#session.resume();
    });
  }

  #unregisterWriter(): void {
    const { versions } = this.#registration;
    if (versions.length > 0) void this.#cache.shared?.unregisterWriter(versions);
    this.#registration = unregistered;
  }

  /** A statement will be sent. `mayWrite`: it goes to the primary. */
  onSent(analysis: StatementAnalysis, mayWrite: boolean): void {
    const { cursorChanges } = analysis.cache;
    if (cursorChanges.kind !== "nothing") {
      this.#cursorChanges = mergedChanges(this.#cursorChanges, cursorChanges);
    }
    if (mayWrite) this.#recordNames(analysis);
    const statementChanges = mayWrite
      ? this.#changesWithViews(analysis)
      : this.#changesOf(analysis);
    const changes = mergedChanges(this.uncommitted, statementChanges);
    const end = commitOf(analysis);
    if (end !== "none") this.#mayEnd = true;
    if (changes.kind !== "nothing") this.#state = this.#nextState(changes, end === "rollback");
  }

  #recordNames({ userFunctions, changedTables, executed }: StatementAnalysis): void {
    if (userFunctions.length + changedTables.length + executed.length === 0) return;
    this.#names ??= new Set();
    for (const { name } of userFunctions) this.#names.add(name);
    for (const name of changedTables) this.#names.add(name);
    for (const each of executed) {
      const { setting, changes } = this.#session.router.statements.infoOf(each) ?? {};
      for (const { name } of setting?.userFunctions ?? []) this.#names.add(name);
      if (changes?.kind === "tables")
        for (const name of changes.names) this.#names.add(unqualified(name));
    }
  }

  #invalidateIfDdl(): void {
    if (this.#names && this.#cache.invalidateIfDdl(this.#database, this.#names))
      this.#session.router.catalog.invalidation.invalidateDatabase();
  }

  /** A function will be called by its OID. */
  onFunctionCall(): void {
    this.#state = this.#nextState({ kind: "all" }, false);
  }

  #nextState(changes: Changes, rollsBack: boolean): ChangeState {
    const state = this.#state;
    if (state.kind === "clean") this.#generation = this.#database.generation;
    if (!rollsBack && !this.#commitsLater) return this.#committing(changes);
    if (state.kind === "committing") return { ...state, changes };
    return { kind: rollsBack ? "undoing" : "held", changes };
  }

  #committing(changes: Changes): ChangeState {
    const before = this.#state.kind === "committing" ? this.#state.pendingWrite : undefined;
    if (before !== undefined && covers(before.changes, changes)) {
      return { kind: "committing", changes, pendingWrite: before };
    }
    const pendingWrite = this.#cache.versions.beginCommit(this.#database, changes);
    if (before !== undefined) this.#cache.versions.endCommit(this.#database, before);
    return { kind: "committing", changes, pendingWrite };
  }

  /** Whether the statement may run code with unknown effects: a function, a trigger or a rule. */
  mayRunCode(analysis: StatementAnalysis): boolean {
    const changes = this.#writesIndirectly(analysis) ? unknownWrite : this.#allChangesOf(analysis);
    if (changes.kind !== "tables") return changes.kind !== "nothing";
    return this.#cache.versions.targetsOf(this.#database, changes).includes(this.#database);
  }

  /** The changes that invalidate cached results. */
  #changesOf(analysis: StatementAnalysis): Changes {
    const changes = this.#allChangesOf(analysis);
    return this.#cache.invalidatesOnWrite || includesDdl(changes) ? changes : noChanges;
  }

  /** Like `#changesOf`, including functions called by views. */
  #changesWithViews(analysis: StatementAnalysis): Changes {
    return this.#writesIndirectly(analysis) ? unknownWrite : this.#changesOf(analysis);
  }

  #allChangesOf(analysis: StatementAnalysis): Changes {
    const { cache, statement } = analysis;
    const { catalog } = this.#database;
    let { changes } = cache.dml?.calls.every((each) => catalog?.facts.isTableFree(each))
      ? cache.dml
      : cache;
    if (this.functionEffect(analysis) === "writes") changes = mergedChanges(changes, unknownWrite);
    if (cache.fetches) changes = mergedChanges(changes, this.#cursorChanges);
    if (statement.kind === "execute" && !analysis.multiStatement) {
      const cached = this.#session.router.statements.infoOf(statement.name);
      changes = mergedChanges(changes, cached?.changes ?? unknownWrite);
    }
    return changes;
  }

  /** Whether a view, `row.f` or an operator calls a function that may write, as far as the last model shows. */
  #writesIndirectly(analysis: StatementAnalysis): boolean {
    const { cache } = analysis;
    const { model: sessionModel } = this.#session.router.catalog;
    if (sessionModel.indirectCalls(analysis).length > 0) return true;
    const { model } = sessionModel.source;
    return cache.reads.some((each) => model && routingFactsOf(model).relation(each).callsVolatile);
  }

  /** The strongest effect of the functions that the statement calls. */
  functionEffect({ cache }: StatementAnalysis): "writes" | "runs" | "reads" {
    const { catalog } = this.#database;
    let worst: "runs" | "reads" = "reads";
    for (const called of cache.functions) {
      if (catalog?.facts.isTableFree(called)) continue;
      const effect =
        catalog?.facts.function(called, this.#session.router) ??
        (isReadOnlyBuiltin(called) ? "reads" : "writes");
      if (effect === "writes") return "writes";
      if (effect === "runs") worst = "runs";
    }
    return worst;
  }

  /**
   * Called when no responses are pending. `isIdle`: the transaction has ended, so its changes are
   * committed.
   */
  onDrained(isIdle: boolean): void {
    const state = this.#state;
    if (state.kind === "committing") {
      this.#cache.versions.endCommit(this.#database, state.pendingWrite);
    } else if (state.kind === "held" && isIdle) {
      this.#cache.versions.invalidate(this.#database, this.uncommitted, "write");
    }
    if (state.kind === "committing" || isIdle) this.#invalidateIfDdl();
    if (isIdle) this.#names = undefined;
    // The session may also be registered for a statement that an error has skipped.
    if (state.kind === "committing" || isIdle) this.#unregisterWriter();
    this.#state =
      isIdle || state.kind === "clean" ? clean : { kind: "held", changes: state.changes };
    this.#mayEnd = false;
  }

  /** The result is unknown until this server process has ended. */
  onAbandoned(pid: number): void {
    const state = this.#state;
    if (state.kind !== "committing") return;
    this.#state = { kind: "held", changes: state.changes };
    this.#cache.abandon(
      this.#database,
      state.pendingWrite,
      this.#registration.versions,
      pid,
      this.#names,
    );
    this.#registration = unregistered;
  }

  onClosed(): void {
    this.#isClosed = true;
    this.#unregisterWriter();
  }
}

/** Whether the first changes include the second. */
function covers(wide: Changes, narrow: Changes): boolean {
  if (wide === narrow || wide.kind === "all") return true;
  if (narrow.kind === "all") return false;
  if (wide.kind === "database") return wide.isDdl || !includesDdl(narrow);
  if (wide.kind !== "tables" || narrow.kind !== "tables") return false;
  return narrow.names.every((name) => wide.names.includes(name));
}
