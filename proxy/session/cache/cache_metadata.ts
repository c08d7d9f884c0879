/**
 * Collects the metadata needed to cache a result: session settings and the properties of the
 * statement's tables and functions. On a miss it queries a server, and the session retries the
 * statement afterwards.
 */
import { parseWalPosition } from "../../../core/cluster/servers/timeline.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { CacheHint } from "../../../core/sql/analysis/cache_analysis.ts";
import { unqualified } from "../../../core/sql/syntax/parse_tree.ts";
import {
  cacheSql,
  decodeColumn,
  exitedProcesses,
  mayReadDatabase,
  parseDatabaseInfo,
  parseFunctionEffect,
  parseRelationTraits,
  settingsKey,
} from "../../cache/cache_lookups.ts";
import type { Cacheability, CachedDatabase, DatabaseCatalog } from "../../cache/cached_database.ts";
import type { QueryCache } from "../../cache/query_cache.ts";
import type { ResultSpace } from "../../cache/result_store.ts";
import type { ServerKey } from "../../cache/standby_progress.ts";
import type { CacheLookup, CatalogLookup } from "../../routing/catalog_lookups.ts";
import type { Protocol } from "../../routing/route.ts";
import type { NodeLink } from "../protocol/pending_response.ts";
import { RETRY_AFTER_MS } from "../routing/catalog_queries.ts";
import type { BackgroundQueries } from "./post_commit_queries.ts";
import type { CachedSession } from "./session_changes.ts";

/**
 * Runs an internal query on the session's connection to one node. Client input is paused meanwhile.
 */
export type QueryRow = (
  link: NodeLink,
  sql: string,
  protocol: Protocol,
  onResult: (values: readonly (string | null)[] | undefined) => void,
  fallback: () => void,
) => false;

export type LookupRunner = {
  readonly row: QueryRow;
  readonly catalog: (lookups: readonly CatalogLookup[], protocol: Protocol) => false;
  readonly background: BackgroundQueries;
};

/** Cached session settings expire because the server may reload its configuration. */
const SETTINGS_TTL_MS = 30_000;

/** Whether the effects of all called functions are cached, as `SessionCache.onSent` needs them. */
const hasFunctionInfo = (
  catalog: DatabaseCatalog | undefined,
  { cache }: StatementAnalysis,
): boolean => cache.functions.every(({ key }) => catalog?.functions.get(key) !== undefined);

/** Lookups per query. Each is a result column. */
const LOOKUPS_MAX = 500;

export class CacheMetadata {
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  readonly #session: CachedSession;
  readonly #runner: LookupRunner;
  readonly #serverOf: (link: NodeLink) => ServerKey;
  #positionFailedAt = Number.NEGATIVE_INFINITY;
  /** The result namespace for each node. */
  readonly spaces: (
    | {
        readonly space: ResultSpace | undefined;
        readonly expiresAt: number;
        readonly mayRefresh: boolean;
      }
    | undefined
  )[] = [];

  constructor(
    cache: QueryCache,
    database: CachedDatabase,
    session: CachedSession,
    runner: LookupRunner,
    serverOf: (link: NodeLink) => ServerKey,
  ) {
    this.#serverOf = serverOf;
    this.#cache = cache;
    this.#database = database;
    this.#session = session;
    this.#runner = runner;
  }

  /** False for a while after a query for a WAL position has failed. Other roles may still have the privilege. */
  get mayQueryPositions(): boolean {
    return this.#cache.coarseNow - this.#positionFailedAt >= RETRY_AFTER_MS;
  }

  /** Undefined when nothing may be stored. */
  spaceOf(link: NodeLink): ResultSpace | "unknown" | undefined {
    const cached = this.spaces[link.id];
    if (cached === undefined || this.#cache.coarseNow >= cached.expiresAt) return "unknown";
    return cached.space;
  }

  /** Whether this session must reload the database's metadata. */
  mustRefresh(link: NodeLink): boolean {
    const { catalog } = this.#database;
    return (
      catalog !== undefined &&
      this.spaces[link.id]?.mayRefresh === true &&
      !this.#session.router.catalog.catalogAccess.isSuspended &&
      this.#cache.claimRefresh(catalog)
    );
  }

  /**
   * Whether a temporary table of the session may hide the table that other sessions see under the same
   * name.
   */
  isShadowed(analysis: StatementAnalysis, protocol: Protocol): false | "pass" | "stall" {
    const { catalog } = this.#session.router;
    if (!catalog.temporariesPossible) return false;
    let unknown: CatalogLookup[] | undefined;
    for (const { name } of analysis.cache.reads) {
      const temporary = catalog.temporary(name);
      if (temporary === true) return "pass";
      if (temporary === undefined) {
        unknown ??= [];
        unknown.push({ kind: "temporary", name });
      }
    }
    return unknown === undefined ? false : this.#runner.catalog(unknown, protocol) || "stall";
  }

  /** Like `isShadowed`, without querying a server. */
  mayBeShadowed({ cache }: StatementAnalysis): boolean {
    const { catalog } = this.#session.router;
    if (!catalog.temporariesPossible) return false;
    return cache.reads.some(({ name }) => catalog.temporary(name) !== false);
  }

  /**
   * Returns the tables that the result depends on, "never" if it is uncacheable, or "stall" if a
   * lookup was sent.
   */
  cacheability(
    analysis: StatementAnalysis,
    hint: CacheHint,
    protocol: Protocol,
  ): Cacheability | "stall" {
    if (this.#cache.isReloadDelayed(this.#database)) return "never";
    const { catalog } = this.#database;
    const pids = this.#cache.orphans();
    const cached = catalog?.cacheability[hint].get(analysis);
    if (cached !== undefined && pids === undefined && hasFunctionInfo(catalog, analysis))
      return cached;
    const missing = this.#missingLookups(analysis, hint, pids);
    const { isGranted, lacksRelations } = this.#session.router.catalog.catalogAccess;
    if (isGranted === undefined && missing.length > 0)
      return this.runLookups([{ kind: "catalog_access" }], protocol);
    const readsProc = missing.some(({ kind }) => kind === "database" || kind === "function");
    if (lacksRelations || (!isGranted && readsProc)) return "never";
    if (catalog === undefined || missing.length > 0) return this.runLookups(missing, protocol);
    const cacheability = this.#checkCacheability(analysis, hint, catalog);
    catalog.cacheability[hint].set(analysis, cacheability);
    return cacheability;
  }

  /**
   * The lookups needed to decide whether the result is cacheable, or whether the statement changes
   * nothing.
   */
  #missingLookups(
    analysis: StatementAnalysis,
    hint: CacheHint,
    pids: readonly number[] | undefined,
  ): readonly CacheLookup[] {
    const { reads, functions } = analysis.cache;
    const { catalog } = this.#database;
    const lookups: CacheLookup[] = [];
    if (catalog === undefined) lookups.push({ kind: "database" });
    for (const relation of reads) {
      if (hint !== "force" && this.#cache.isUnsafe(relation)) continue;
      if (catalog?.relations.get(relation.key) === undefined) {
        lookups.push({ kind: "relation", relation });
      }
    }
    for (const called of functions) {
      if (catalog?.functions.get(called.key) === undefined) {
        lookups.push({ kind: "function", function: called });
      }
    }
    if (pids !== undefined) lookups.push({ kind: "processes", pids });
    return lookups.length > LOOKUPS_MAX ? lookups.slice(0, LOOKUPS_MAX) : lookups;
  }

  #checkCacheability(
    { cache }: StatementAnalysis,
    hint: CacheHint,
    catalog: DatabaseCatalog,
  ): Cacheability {
    const isForced = hint === "force";
    if (hint === "no" || !(isForced ? cache.isForceCacheable : cache.isCacheable)) return "never";
    const names = new Set<string>();
    for (const relation of cache.reads) {
      const traits = catalog.relations.get(relation.key);
      if (traits === undefined) return "never";
      const isCacheable =
        !this.#cache.isUnsafe(relation) && this.#cache.isCacheable(relation, traits);
      if (!isForced && !isCacheable) return "never";
      names.add(relation.name);
      for (const name of traits.names) names.add(unqualified(name));
    }
    if (!isForced) {
      if (catalog.overridesBuiltins || catalog.mayCallByField(cache)) return "never";
      for (const { key } of cache.functions) {
        if (catalog.functions.get(key) !== "plain") return "never";
      }
    }
    return this.#cache.versions.reads(this.#database, names);
  }

  /** Uses the primary by default, since a standby may lack recent DDL. */
  runLookups(
    lookups: readonly CacheLookup[],
    protocol: Protocol,
    link = this.#session.primaryLink,
  ): "stall" {
    const { generation } = this.#database;
    const version = this.#cache.versions.now;
    const sql = cacheSql(lookups, this.#session.router.encoding);
    const onResult = (values: readonly (string | null)[] | undefined) => {
      if (values === undefined) return; // connection lost; the lookup will be retried
      for (const [index, lookup] of lookups.entries()) {
        this.#applyResult(lookup, values?.[index], { generation, version, link });
      }
    };
    this.#runner.row(link, sql, protocol, onResult, () => this.#onFailed(lookups, link));
    return "stall";
  }

  #onFailed([first]: readonly CacheLookup[], link: NodeLink): void {
    const now = this.#cache.coarseNow;
    if (first?.kind === "position" || first?.kind === "replayed") this.#positionFailedAt = now;
    else if (first?.kind === "settings")
      this.spaces[link.id] = {
        space: undefined,
        expiresAt: now + RETRY_AFTER_MS,
        mayRefresh: false,
      };
    else this.#session.router.lookups.suspend();
  }

  #applyResult(
    lookup: CacheLookup,
    column: string | null | undefined,
    { generation, version, link }: { generation: number; version: number; link: NodeLink },
  ): void {
    const database = this.#database;
    const result = decodeColumn(column);
    switch (lookup.kind) {
      case "settings": {
        const key = settingsKey(result);
        const space = key === undefined ? undefined : this.#cache.space(database, key);
        const expiresAt = this.#cache.coarseNow + SETTINGS_TTL_MS;
        this.spaces[link.id] = { space, expiresAt, mayRefresh: mayReadDatabase(result) };
        return;
      }
      case "database": {
        const cached = parseDatabaseInfo(result) ?? {
          overridesBuiltins: true,
          opaqueTables: [],
          inheritance: [],
          cascades: [],
          rowFunctions: [],
        };
        this.#cache.updateCatalog(database, cached, generation);
        return;
      }
      case "relation":
        if (database.generation !== generation) return;
        database.catalog?.relations.set(lookup.relation.key, parseRelationTraits(result));
        return;
      case "function":
        if (database.generation !== generation) return;
        database.catalog?.functions.set(
          lookup.function.key,
          parseFunctionEffect(result, (sql) => this.#session.router.analysis(sql)),
        );
        return;
      case "catalog_access":
        this.#session.router.catalog.catalogAccess.record(result);
        return;
      case "position":
        this.#cache.standbys.recordPosition(version, parseWalPosition(result));
        return;
      case "replayed":
        this.#cache.standbys.recordReplayed(this.#serverOf(link), parseWalPosition(result));
        return;
      case "processes":
        this.#cache.onOrphansExited(exitedProcesses(lookup.pids, result));
        return;
    }
  }
}
