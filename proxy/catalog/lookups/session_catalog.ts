/**
 * Answers a session's questions about relations and functions from the model. The session's other
 * catalog state is in the parts that this class creates.
 */

import type { Clock } from "../../../core/base/ports.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { FunctionName, RelationName } from "../../../core/sql/syntax/parse_tree.ts";
import type {
  CatalogLookup,
  CatalogLookups,
  FunctionInfo,
  RelationInfo,
} from "../../routing/catalog_lookups.ts";
import type { SettingName } from "../code_properties.ts";
import type { DatabaseCatalog } from "../database_catalog.ts";
import type { DatabaseModel } from "../database_model.ts";
import { absentRelation, routingFactsOf } from "../routing_facts.ts";
import { storedSettingReadsOf } from "../setting_reads.ts";
import { mayBeUserDefined } from "../statement_reach.ts";
import { CatalogAccess } from "./catalog_access.ts";
import {
  CatalogInvalidation,
  type DdlListener,
  type RoutingClient,
} from "./catalog_invalidation.ts";
import { CatalogVisibility, type SnapshotClient } from "./catalog_visibility.ts";
import type { CacheSettings, DatabaseMetadata } from "./database_metadata.ts";
import { DeferredKeysCache } from "./deferred_keys_cache.ts";
import { LookupQueries } from "./lookup_queries.ts";
import { type EncodingClient, SessionColumns } from "./session_columns.ts";
import { type ModelClient, type NameKind, SessionModel } from "./session_model.ts";
import { TemporaryObjects } from "./temporary_objects.ts";
import { UsedEntries } from "./used_entries.ts";

export type Client = ModelClient & SnapshotClient & EncodingClient & RoutingClient;

/** What the sessions of a database share. */
export type Database = { readonly catalog: DatabaseCatalog; readonly metadata: DatabaseMetadata };

/** The parts of the relation cache that a session uses. */
type SharedCache = CacheSettings & DdlListener & { readonly steadyClock: Clock };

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

/** Getters never block. On a miss, the session must run a catalog query. */
export class SessionCatalog implements CatalogLookups {
  /** The object with `generation` that all sessions of the database share. */
  readonly database: DatabaseCatalog;
  readonly catalogAccess: CatalogAccess;
  readonly visibility: CatalogVisibility;
  readonly usedEntries: UsedEntries;
  readonly model: SessionModel;
  readonly temporaries: TemporaryObjects;
  readonly columns: SessionColumns;
  readonly deferredKeys: DeferredKeysCache;
  readonly queries: LookupQueries;
  readonly invalidation: CatalogInvalidation;

  /** A part uses only those before it. */
  constructor(
    cache: SharedCache,
    { catalog, metadata: shared }: Database,
    persistent: DatabaseMetadata,
    client: Client,
  ) {
    this.database = catalog;
    this.catalogAccess = new CatalogAccess(shared);
    this.visibility = new CatalogVisibility(shared, client);
    this.usedEntries = new UsedEntries(cache);
    this.model = new SessionModel(catalog, client, this, cache.steadyClock);
    this.temporaries = new TemporaryObjects(this.catalogAccess, cache.sizeMax);
    this.columns = new SessionColumns(this, cache, client, { shared, persistent });
    this.deferredKeys = new DeferredKeysCache(this, cache, shared);
    this.queries = new LookupQueries(this, client, shared);
    this.invalidation = new CatalogInvalidation(this, cache, client, shared);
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
    if (shared !== undefined) {
      this.usedEntries.useSharedModel(this.model.source);
      return shared;
    }
    const { own } = this.model;
    if (own !== undefined) this.usedEntries.useOwnModel();
    // No lookup will show that the next transaction's snapshot is newer.
    if (own === "pending") this.visibility.onLookupResult(this.database.generation);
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
    if (this.catalogAccess.isGranted === false || this.visibility.ranDdl) return undefined;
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

  /** Whether some answers are valid only in the current transaction. */
  get hasTransactionEntries(): boolean {
    return this.columns.hasTransactionEntries || this.visibility.ranDdl || this.model.isPrivate;
  }
}
