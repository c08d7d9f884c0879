/**
 * A session's view of the relation cache (relcache.ts): its private entries, and which lookup
 * results it may share.
 */

import type { Clock } from "../../../core/base/ports.ts";
import { emptyMap, writableMap } from "../../../core/base/shared_empty.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isRollbackTo, transactionEndOf } from "../../../core/sql/analysis/transaction_end.ts";
import {
  type ColumnsInfo,
  noTable,
  readColumns,
  type TableColumns,
} from "../../../core/sql/rewrite/table_columns.ts";
import { splitVersion } from "../../../core/sql/rewrite/table_version.ts";
import type { FunctionName, RelationName } from "../../../core/sql/syntax/parse_tree.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { UTF8 } from "../../../core/wire/encodings.ts";
import type {
  CatalogLookup,
  CatalogLookups,
  FunctionInfo,
  RelationInfo,
} from "../../routing/catalog_lookups.ts";
import { acquiresSnapshot } from "../../routing/snapshot_routing.ts";
import { aroundQuery } from "../catalog_read.ts";
import type { SettingName } from "../code_properties.ts";
import type { DatabaseCatalog } from "../database_catalog.ts";
import type { DatabaseModel } from "../database_model.ts";
import type { ModelSource } from "../model_source.ts";
import { absentRelation, routingFactsOf } from "../routing_facts.ts";
import { storedSettingReadsOf } from "../setting_reads.ts";
import { mayBeUserDefined } from "../statement_reach.ts";
import { CatalogAccess } from "./catalog_access.ts";
import {
  ABSENT,
  AS_BEFORE,
  catalogSql,
  NO_TEMPORARIES,
  ONLY_VERSION,
  PRESENT,
  type SentLookup,
  SOME_TEMPORARIES,
} from "./catalog_sql.ts";
import type { DatabaseMetadata, Entry } from "./database_metadata.ts";
import { isModelLookup, type ModelClient, type NameKind, SessionModel } from "./session_model.ts";

/** TTL of negative entries and of those from a standby or an old snapshot. */
const SHORT_TTL_MS = 10_000;

export type Client = ModelClient & {
  readonly encoding: string;
  /** Whether the transaction's snapshot may lack recent commits of others. */
  readonly snapshotIsOld: boolean;
  /** Whether routes or cached results depend on the model. */
  readonly routesByCatalog: boolean;
};

/** What the sessions of a database share. */
export type Database = { readonly catalog: DatabaseCatalog; readonly metadata: DatabaseMetadata };

/** An internal query for one row, with the statements that must surround it. */
export type LookupQuery = {
  readonly before?: string;
  readonly sql: string;
  readonly after?: string;
};

const unknownRelation: RelationInfo = {
  ...absentRelation,
  callsVolatile: true,
  isUnreadable: true,
};
/** Assumed when the user cannot read pg_proc. */
const unreadableFunction: FunctionInfo = {
  volatile: true,
  sessionEffect: "nothing",
  mayHideSettings: true,
  mayUseTime: true,
};
/** Assumed during a scan. A session keeps track of such calls until it knows better. */
const pendingFunction: FunctionInfo = {
  ...unreadableFunction,
  sessionEffect: "settings",
  maySetRole: true,
};

/** The parts of the relation cache that a session uses. */
interface SharedCache {
  readonly sizeMax: number;
  readonly expireMs: number;
  readonly clock: Clock;
  readonly steadyClock: Clock;
  recordDdl(database: string | undefined): void;
}

/** Entries scoped to one routing decision or transaction. */
class LookupResults {
  readonly temporaries = new Map<string, boolean>();
  readonly columns = new Map<string, TableColumns>();
  /** `needed`: some columns are valid only with the settings at lookup time. */
  settings: "unused" | "needed" | "changed" = "unused";
}

/** Where to store a result. A TTL of 0 means relcache_expire. */
type Stores = {
  readonly decision: LookupResults;
  transaction: LookupResults | undefined;
  persistent: DatabaseMetadata | undefined;
  readonly ttlMs: number;
};

type LookupSource = {
  /** An old snapshot may miss concurrent DDL, so the result is shared only if none is known. */
  readonly oldSnapshot: boolean;
  /** A standby may lag, so the result gets a short TTL. */
  readonly standby: boolean;
};

/** Getters never block. On a miss, the session must run a catalog query. */
export class SessionCatalog implements CatalogLookups {
  readonly #cache: SharedCache;
  readonly #client: Client;
  /** Shared entries, whose generation signals invalidation. */
  readonly #shared: DatabaseMetadata;
  /** Entries that outlive the transaction, either shared or private. */
  readonly #persistent: DatabaseMetadata;
  #temporaries: Map<string, boolean> = emptyMap;
  /** Holds all entries for the current routing decision, even if the cache is small. */
  #decision: LookupResults | undefined;
  #transaction: LookupResults | undefined;
  /** The current transaction ran DDL, so shared entries do not apply to it. */
  #ranDdl = false;
  /**
   * Separate because the success of PREPARE TRANSACTION may be recorded after the transaction ends.
   */
  #ranDdlSincePrepare = false;
  #temporariesChanged = false;
  #requestGeneration = 0;
  #isLookupPending = false;
  /** `poll`: the pending query of the model runs on a standby. */
  #modelQuery: "none" | "read" | "poll" = "none";
  /** The transaction has called a function that may have run DDL, for all that is known. */
  #mayHaveRunDdl = false;
  /** An earlier statement of the transaction has taken a snapshot. */
  #hasSnapshot = false;
  readonly model: SessionModel;
  /** The object with `generation` that all sessions of the database share. */
  readonly database: DatabaseCatalog;
  readonly catalogAccess: CatalogAccess;
  /**
   * The generation at the last lookup result. Statements wait for a lookup, so later transactions
   * have newer snapshots.
   */
  #responseGeneration: number;
  /** A generation from before the transaction's snapshot; undefined when that may be imported. */
  #snapshotGeneration: number | undefined;

  constructor(
    cache: SharedCache,
    { catalog, metadata: shared }: Database,
    persistent: DatabaseMetadata,
    client: Client,
  ) {
    this.#client = client;
    this.#cache = cache;
    this.#shared = shared;
    this.#persistent = persistent;
    this.database = catalog;
    this.model = new SessionModel(catalog, client, this, cache.steadyClock);
    this.catalogAccess = new CatalogAccess(shared);
    this.#responseGeneration = shared.generation;
    this.#snapshotGeneration = shared.generation;
  }

  relation(name: RelationName): RelationInfo | undefined {
    const model = this.catalogAccess.lacksRelations ? "pending" : this.#modelFor("relation", name);
    return model === "pending" ? unknownRelation : model && routingFactsOf(model).relation(name);
  }

  function(name: FunctionName): FunctionInfo | undefined {
    if (this.catalogAccess.isGranted === false) return unreadableFunction;
    const model = this.#modelFor("function", name);
    return model === "pending" ? pendingFunction : model && routingFactsOf(model).function(name);
  }

  indirectCalls(analysis: StatementAnalysis): readonly FunctionName[] | undefined {
    const { statement, mentions, readTables, calledFunctions } = analysis;
    const hasNoLookups =
      statement.kind === "select" && readTables.length + calledFunctions.length === 0;
    const needsModel =
      hasNoLookups && this.catalogAccess.isGranted !== false && mentions.some(mayBeUserDefined);
    if (needsModel && this.#modelFor() === undefined) return undefined;
    return this.model.indirectCalls(analysis);
  }

  usesTimeIndirectly(analysis: StatementAnalysis): boolean {
    const { model } = this.model.source;
    return model !== undefined && routingFactsOf(model).indirectTimeCalls(analysis).length > 0;
  }

  settingsReadBy(analysis: StatementAnalysis): readonly SettingName[] {
    const { model } = this.model.source;
    return model === undefined ? [] : storedSettingReadsOf(model)(analysis);
  }

  #modelFor(kind?: NameKind, name?: RelationName): DatabaseModel | "pending" | undefined {
    const shared = this.model.shared(kind, name);
    const { expireMs, clock } = this.#cache;
    if (expireMs > 0) this.#firstExpiry = Math.min(this.#firstExpiry, clock() + expireMs);
    if (shared !== undefined) {
      this.#usedSource = this.model.source;
      return shared;
    }
    const { own } = this.model;
    if (own !== undefined) this.#firstExpiry = Number.NEGATIVE_INFINITY;
    // No lookup will show that the next transaction's snapshot is newer.
    if (own === "pending") this.#responseGeneration = this.#shared.generation;
    return own;
  }

  /**
   * The shared model if it is up to date for these names, or else the lookups that update it. Undefined
   * if the session cannot do so.
   */
  sharedModel(
    relations: readonly RelationName[],
    functions: readonly FunctionName[],
  ): DatabaseModel | readonly CatalogLookup[] | undefined {
    if (this.catalogAccess.isGranted === false || this.#ranDdl) return undefined;
    const { model } = this;
    model.isDeciding = true;
    const lookups: CatalogLookup[] = [];
    const shared = model.shared();
    if (shared === undefined) lookups.push({ kind: "model" });
    for (const relation of relations)
      if (!model.shared("relation", relation)) lookups.push({ kind: "relation", relation });
    for (const called of functions)
      if (!model.shared("function", called)) lookups.push({ kind: "function", function: called });
    if (lookups.length === 0) return shared;
    return model.own === undefined ? lookups : undefined;
  }

  get seesOwnCatalogs(): boolean {
    const mayMissDdl = this.#hasSnapshot || this.mayHaveConcurrentDdl;
    return this.#ranDdl || (this.#client.snapshotIsOld && mayMissDdl);
  }

  /** Undefined if the main node must be queried. */
  get hasDeferredKeys(): boolean | undefined {
    return this.#ranDdl ? undefined : this.#unexpired(this.#shared.hasDeferredKeys);
  }

  /** Records the main node's result. `generation` is from before the query. */
  recordDeferredKeys(hasKeys: boolean, generation: number, oldSnapshot: boolean): void {
    this.#responseGeneration = generation;
    if (!this.mayHaveChanged(generation) && !(oldSnapshot && this.mayHaveConcurrentDdl))
      this.#shared.hasDeferredKeys = this.#entry(hasKeys, 0);
  }

  /** Incremented on each invalidation of the shared entries. */
  get generation(): number {
    return this.#shared.generation;
  }

  /** Whether DDL may have run since this generation. */
  mayHaveChanged(generation: number): boolean {
    return this.#ranDdl || this.#shared.generation !== generation;
  }

  /** Whether the current transaction ran DDL. */
  get ranDdl(): boolean {
    return this.#ranDdl;
  }

  /** Whether other sessions may have run DDL since the transaction's snapshot. */
  get mayHaveConcurrentDdl(): boolean {
    return this.#snapshotGeneration !== this.#shared.generation;
  }

  /** False as long as this session cannot have created a temporary table. Then no query is needed. */
  temporariesPossible = true;
  /** With a shared pool, this rules out temporary objects without a query. */
  pooledState: { readonly mayHaveTemporaries?: boolean } | undefined;

  get #mayHaveTemporaries(): boolean {
    return this.temporariesPossible && this.pooledState?.mayHaveTemporaries !== false;
  }

  /** The last statement affecting temporary tables was DISCARD ALL, which may still be pending. */
  #discardsTemporaries = false;
  /**
   * `none`: the server found no temporary objects, and none can have been created since. `some`:
   * each name must be looked up.
   */
  #tempObjects: "unknown" | "none" | "some" = "unknown";

  /** A statement is sent that may create a temporary table, or that drops them all. */
  recordTempChange(change: "created" | "discarded"): void {
    this.#discardsTemporaries = change === "discarded";
    if (change === "created") this.temporariesPossible = true;
    if (change === "discarded") this.#tempObjects = "unknown";
    else this.recheckTemporaries();
  }

  /** Temporary objects may exist again, for example after a DROP is rolled back. */
  recheckTemporaries(): void {
    if (this.#tempObjects === "none") this.#tempObjects = "unknown";
  }

  temporary(name: string): boolean | undefined {
    if (!this.#mayHaveTemporaries) return false;
    const cached = this.#decision?.temporaries.get(name) ?? this.#temporaries.get(name);
    if (cached !== undefined || this.#tempObjects !== "none")
      return cached ?? this.#assumedTemporary;
    this.#cacheTemporary(name, false);
    return false;
  }

  /** Without catalog access, assume that any name may be temporary. */
  get #assumedTemporary(): true | undefined {
    return this.catalogAccess.lacksRelations || undefined;
  }

  #cacheTemporary(name: string, exists: boolean): void {
    if (this.#temporaries.size >= this.#cache.sizeMax) this.#temporaries.clear();
    this.#temporaries = writableMap(this.#temporaries);
    this.#temporaries.set(name, exists);
  }

  /** Names and defaults depend on the querying session's encoding. */
  #columnsKey({ key }: RelationName): string {
    const { encoding } = this.#client;
    return encoding === UTF8 ? key : `${key}\0\0${encoding}`;
  }

  columns(name: RelationName): TableColumns | undefined {
    const key = this.#columnsKey(name);
    const local =
      this.#usedColumns.get(key) ??
      this.#decision?.columns.get(key) ??
      this.#transaction?.columns.get(key);
    if (local !== undefined || this.#ranDdl) return local;
    const temporary = this.temporary(name.name);
    // A temporary table of this session may hide the other table of this name.
    if (temporary !== false) return temporary ? this.#tempColumns.get(key) : undefined;
    this.#persistent.syncGeneration(this.#shared.generation);
    const shared = this.#unexpired(this.#persistent.columns.get(key));
    if (shared !== undefined) this.#usedColumns = writableMap(this.#usedColumns).set(key, shared);
    return shared;
  }

  /** A statement is rewritten after its decision, and needs these shared columns even if they have expired meanwhile. */
  #usedColumns: Map<string, TableColumns> = emptyMap;

  /** Called when a routing decision starts, or restarts after a lookup. */
  beginDecision(): void {
    this.#usedColumns = emptyMap;
    this.model.isDeciding = true;
  }

  /** Whether some entries are valid only in the current transaction. */
  get hasTransactionEntries(): boolean {
    return this.#transaction !== undefined || this.#ranDdl || this.model.isPrivate;
  }

  get dependsOnSettings(): boolean {
    return this.#transaction?.settings === "needed";
  }

  /**
   * A statement may change search_path. It may still need the cached columns, so `endDecision`
   * clears them.
   */
  invalidateSettings(): void {
    if (this.#transaction !== undefined) this.#transaction.settings = "changed";
  }

  anyTemporary(): boolean | undefined {
    return this.#mayHaveTemporaries ? (this.#anyTemporary ?? this.#assumedTemporary) : false;
  }
  #anyTemporary: boolean | undefined;

  /** The columns of temporary tables. */
  #tempColumns: Map<string, TableColumns> = emptyMap;

  clearTemporaries(): void {
    this.#temporaries.clear();
    this.#tempColumns.clear();
    this.#anyTemporary = undefined;
    this.recheckTemporaries();
  }

  #unexpired<T>(entry: Entry<T> | undefined): T | undefined {
    if (entry === undefined) return undefined;
    if (entry.expiresAt !== Number.POSITIVE_INFINITY && this.#cache.clock() >= entry.expiresAt) {
      return undefined;
    }
    if (entry.expiresAt < this.#firstExpiry) this.#firstExpiry = entry.expiresAt;
    return entry.value;
  }

  /** The earliest expiry of the entries used since the last call. */
  takeExpiry(): number {
    const first = this.#firstExpiry;
    this.#firstExpiry = Number.POSITIVE_INFINITY;
    return first;
  }
  #firstExpiry = Number.POSITIVE_INFINITY;

  /** The source of the shared model, if that was used since the last call. */
  takeSource(): ModelSource | undefined {
    const source = this.#usedSource;
    this.#usedSource = undefined;
    return source;
  }
  #usedSource: ModelSource | undefined;

  /** A standby cannot see this transaction's DDL. */
  get canUseStandby(): boolean {
    return !this.#ranDdl;
  }

  /** The next query for these lookups, with a column for each unless it reads the model. Call when sending it. */
  beginLookup(
    lookups: readonly CatalogLookup[],
    node: NodeId,
    mayTakeSnapshot = false,
  ): LookupQuery {
    this.#requestGeneration = this.#shared.generation;
    this.#isLookupPending = true;
    this.#modelQuery = "none";
    // The lookups of the session's own state come first.
    if (this.catalogAccess.isGranted !== undefined && lookups.every(isModelLookup)) {
      const isPoll = node !== this.#client.modelNode && this.model.isOnlyDue(lookups);
      this.#modelQuery = isPoll ? "poll" : "read";
      return { ...aroundQuery, sql: this.model.nextQuery(node, isPoll) };
    }
    // Where columns are stored depends on whether their table is temporary.
    const hasColumns = lookups.some(({ kind }) => kind === "columns");
    const isQuick = this.#tempObjects !== "some" && !hasColumns;
    const sent = lookups.map((lookup) => this.#asSent(lookup, hasColumns));
    return { sql: catalogSql(sent, mayTakeSnapshot, isQuick, this.#client.encoding) };
  }

  #asSent(lookup: CatalogLookup, hasColumns: boolean): SentLookup {
    const { isGranted } = this.catalogAccess;
    const isOfTemporaries = lookup.kind === "temporary" || lookup.kind === "any_temporary";
    if (isGranted === undefined && isOfTemporaries && !hasColumns)
      return { kind: "catalog_access" };
    if (isGranted === undefined && isModelLookup(lookup)) return { kind: "catalog_access" };
    if (lookup.kind !== "columns") return lookup;
    const { relation } = lookup;
    return this.#versioned(this.#columnsKey(relation)) ? { kind: "version", relation } : lookup;
  }

  #versioned(key: string): ColumnsInfo | undefined {
    this.#persistent.syncGeneration(this.#shared.generation);
    return this.#ranDdl ? undefined : this.#unexpired(this.#persistent.versions.get(key));
  }

  /** Stores the result. Returns whether other sessions can use it too. */
  record(
    lookups: readonly CatalogLookup[],
    row: readonly (string | null)[],
    source: LookupSource,
  ): boolean {
    this.#isLookupPending = false;
    this.#responseGeneration = this.#requestGeneration;
    if (this.#modelQuery !== "none") {
      this.model.onResult(lookups, row[0] ?? "", this.#modelQuery === "poll");
      return this.model.shared() !== undefined && this.#modelQuery === "read";
    }
    this.#decision ??= new LookupResults();
    const stores: Stores = {
      decision: this.#decision,
      transaction: undefined,
      persistent: undefined,
      ttlMs: source.standby || source.oldSnapshot ? SHORT_TTL_MS : 0,
    };
    if (source.oldSnapshot || this.#ranDdl) {
      this.#transaction ??= new LookupResults();
      stores.transaction = this.#transaction;
    }
    // Share a result only if it is newer than the last DDL.
    const seen = source.oldSnapshot ? this.#snapshotGeneration : this.#requestGeneration;
    if (seen === this.#shared.generation && !this.#ranDdl) {
      this.#persistent.syncGeneration(this.#shared.generation);
      stores.persistent = this.#persistent;
    }
    for (const [index, lookup] of lookups.entries()) {
      this.#store(lookup, row[index] ?? ABSENT, stores);
    }
    return stores.persistent === this.#shared && lookups.some(({ kind }) => kind === "columns");
  }

  #store(lookup: CatalogLookup, code: string, stores: Stores): void {
    if (this.catalogAccess.record(code)) return;
    switch (lookup.kind) {
      case "columns":
        this.#storeColumns(lookup.relation, code, stores);
        return;
      case "temporary":
        this.#storeTemporary(lookup.name, code, stores);
        return;
      case "any_temporary":
        this.#anyTemporary = code === PRESENT;
        return;
      default:
        return;
    }
  }

  /** If the quick check finds temporary objects, the name needs a second lookup. */
  #storeTemporary(name: string, code: string, stores: Stores): void {
    if (code === NO_TEMPORARIES) this.#tempObjects = "none";
    if (code === SOME_TEMPORARIES) this.#tempObjects = "some";
    if (code === SOME_TEMPORARIES || (code === AS_BEFORE && this.#tempObjects === "some")) return;
    this.#cacheTemporary(name, code === PRESENT);
    stores.decision.temporaries.set(name, code === PRESENT);
  }

  #storeColumns(name: RelationName, code: string, stores: Stores): void {
    const key = this.#columnsKey(name);
    const isVersion = code.startsWith(ONLY_VERSION);
    const record = isVersion
      ? this.#confirmed(key, code.slice(ONLY_VERSION.length))
      : this.#read(name, code, stores);
    if (record === undefined) return;
    const { table, sessionOnly } = record;
    stores.decision.columns.set(key, table);
    const isTemporary = this.#temporaries.get(name.name) === true;
    stores.transaction?.columns.set(key, table);
    if (stores.transaction && sessionOnly && !isTemporary) stores.transaction.settings = "needed";
    if (isTemporary) {
      if (this.#tempColumns.size >= this.#cache.sizeMax) this.#tempColumns.clear();
      this.#tempColumns = writableMap(this.#tempColumns);
      this.#tempColumns.set(key, table);
    }
    // With outdated columns the nodes could differ, so those from an old snapshot are shared only by their version.
    if (sessionOnly || stores.transaction !== undefined) return;
    const ttlMs = table === noTable || isVersion ? SHORT_TTL_MS : stores.ttlMs;
    stores.persistent?.columns.set(key, this.#entry(table, ttlMs));
  }

  /** An unknown version makes the next lookup fetch the columns. */
  #confirmed(key: string, version: string): ColumnsInfo | undefined {
    const cached = version === "" ? undefined : this.#versioned(`${key}\0${version}`);
    if (cached !== undefined) return cached;
    this.#persistent.versions.delete(key);
    this.#persistent.columns.delete(key);
    return undefined;
  }

  #read(name: RelationName, code: string, stores: Stores): ColumnsInfo {
    const [version, columns] = splitVersion(code);
    const record = readColumns(name, columns === "" || columns === ABSENT ? null : columns);
    if (version === "" || this.#temporaries.get(name.name) === true) return record;
    const [key, entry] = [this.#columnsKey(name), this.#entry(record, SHORT_TTL_MS)];
    stores.persistent?.versions.set(`${key}\0${version}`, entry);
    stores.persistent?.versions.set(key, entry);
    return record;
  }

  /** `ttlMs`: 0 for relcache_expire. */
  #entry<T>(value: T, ttlMs: number): Entry<T> {
    const { expireMs, clock } = this.#cache;
    const ttl = ttlMs === 0 || expireMs === 0 ? ttlMs + expireMs : Math.min(ttlMs, expireMs);
    return { value, expiresAt: ttl === 0 ? Number.POSITIVE_INFINITY : clock() + ttl };
  }

  /** Releases the entries of the routing decision. */
  endDecision(): void {
    this.#decision = undefined;
    if (this.#transaction?.settings === "changed") this.#transaction = undefined;
  }

  /** The server releases locks before it responds to COMMIT, so blocked statements can complete first. */
  onSent(analysis: StatementAnalysis): void {
    this.model.onSent();
    this.#hasSnapshot ||= acquiresSnapshot(analysis);
    if (this.#ranDdl && transactionEndOf(analysis.statement) === "commit") this.invalidate();
  }

  /** The statement may have run DDL or ended the transaction. */
  onSuccess(analysis: StatementAnalysis, inTransaction: boolean): void {
    // Other statements outside of a block may be part of a segment, which is one transaction up to its Sync.
    if (!inTransaction && analysis.statement.kind === "transaction") this.transactionEnded();
    if (inTransaction && mayImportSnapshot(analysis)) this.#snapshotGeneration = undefined;
    this.#trackTwoPhase(analysis);
    this.catalogAccess.onSettingChanges(analysis.settingChanges);
    if (analysis.statement.kind === "create_temp_table") this.#tempObjects = "some";
    if (analysis.ddlScope === "temporary") this.#recordTempTables(analysis);
    if (this.#discardsTemporaries && discardsAll(analysis.statement))
      this.temporariesPossible = false;
    this.trackDdl(analysis, inTransaction);
  }

  trackDdl(analysis: StatementAnalysis, inTransaction: boolean): void {
    if (this.#temporariesChanged && (analysis.multiStatement || isRollbackTo(analysis.statement))) {
      // ROLLBACK TO may have undone DDL.
      this.#transaction = undefined;
      this.model.reset();
      this.clearTemporaries();
    }
    const runsDdl = analysis.userFunctions.length > 0 && this.#recordCalls(analysis.userFunctions);
    if (analysis.ddlScope === "nothing" && !runsDdl) return;
    this.#transaction?.columns.clear();
    this.clearTemporaries();
    this.#temporariesChanged = true;
    if ((analysis.ddlScope === "temporary" || this.#dropsTempTables(analysis)) && !runsDdl) return;
    if (analysis.ddlScope === "databases") this.#cache.recordDdl(undefined);
    // Other sessions may read the catalogs before the commit, which in a pipeline is at Sync. So
    // invalidate now and again at transaction end.
    this.#ranDdl = true;
    this.#ranDdlSincePrepare = true;
    this.model.reset();
    this.#transaction = undefined;
    if (!inTransaction) this.#cache.recordDdl(this.#shared.name);
  }

  /** The names of the temporary tables that this session has created. */
  #createdTempTables: Set<string> | undefined;

  #recordTempTables({ statement, multiStatement, changedTables }: StatementAnalysis): void {
    if (multiStatement || statement.kind === "drop_table") return;
    for (const name of changedTables) {
      this.#createdTempTables ??= new Set();
      if (this.#createdTempTables.size >= this.#cache.sizeMax) this.#createdTempTables.clear();
      this.#createdTempTables.add(name);
    }
  }

  /** A name counts once, since the next DROP would reach a permanent table that it had hidden. */
  #dropsTempTables({ statement, multiStatement }: StatementAnalysis): boolean {
    if (statement.kind !== "drop_table" || multiStatement) return false;
    return statement.names.every((name) => this.#createdTempTables?.delete(name));
  }

  /** Returns whether one of these functions is known to run DDL. */
  #recordCalls(calls: readonly FunctionName[]): boolean {
    // Otherwise only isolation uses the model, and functions that create partitions must not outdate it.
    if (!this.#client.routesByCatalog) return false;
    const { model } = this.model.source;
    for (const called of calls) {
      const info = model && routingFactsOf(model).function(called);
      if (info?.mayRunDdl) return true;
      this.#mayHaveRunDdl ||= this.model.shared("function", called) === undefined;
    }
    return false;
  }

  /** Invalidates the entries of this database in all sessions. */
  invalidate(): void {
    this.#cache.recordDdl(this.#shared.name);
  }

  /** A prepared transaction's DDL becomes visible at COMMIT PREPARED, which any session may run. */
  #trackTwoPhase({ statement, multiStatement }: StatementAnalysis): void {
    if (statement.kind !== "transaction" || statement.control.kind !== "two_phase") return;
    const { step, gid } = statement.control;
    const isDdlFree = this.#shared.takeDdlFree(gid);
    if (step === "commit_prepared" && !isDdlFree)
      this.#shared.preservingDdlFree(() => this.#cache.recordDdl(this.#shared.name));
    if (step !== "prepare" || multiStatement) return;
    if (!this.#ranDdlSincePrepare) this.#shared.recordDdlFree(gid);
    this.#ranDdlSincePrepare = false;
  }

  /** ReadyForQuery has the status "idle": a transaction has ended. */
  transactionEnded(): void {
    if (this.#isLookupPending) this.catalogAccess.invalidate();
    this.catalogAccess.transactionEnded();
    this.#isLookupPending = false;
    this.#snapshotGeneration = this.#responseGeneration;
    this.#transaction = undefined;
    if (this.model.isPrivate) this.model.onTransactionEnd();
    if (this.#mayHaveRunDdl) this.database.suspect();
    this.#mayHaveRunDdl = this.#hasSnapshot = false;
    if (this.#temporariesChanged) this.clearTemporaries();
    this.#temporariesChanged = false;
    if (!this.#ranDdl) return;
    this.#ranDdl = false;
    this.#cache.recordDdl(this.#shared.name);
  }
}

const mayImportSnapshot = ({ reason, multiStatement }: StatementAnalysis): boolean =>
  multiStatement || reason === "snapshot_setting";
