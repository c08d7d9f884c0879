/**
 * Collects the metadata needed to cache a result: session settings and the properties of the
 * statement's tables and functions. On a miss it queries a server, and the session retries the
 * statement afterwards.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { CacheHint } from "../../../core/sql/analysis/cache_analysis.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import {
  cacheSql,
  exitedProcesses,
  parseProgress,
  settingsKey,
} from "../../query_cache/cache_lookups.ts";
import type {
  Cacheability,
  CachedCatalog,
  CachedDatabase,
} from "../../query_cache/cached_database.ts";
import type { QueryCache } from "../../query_cache/query_cache.ts";
import type { ResultSpace } from "../../query_cache/result_store.ts";
import type { ServerKey } from "../../query_cache/standby_progress.ts";
import type { CacheLookup, CatalogLookup } from "../../routing/catalog_lookups.ts";
import type { Protocol } from "../../routing/route.ts";
import { RETRY_AFTER_MS } from "../router/catalog_queries.ts";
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

  /** The catalog for this statement, or the lookups that it needs; undefined if the session can get none. */
  catalogFor(
    analysis: StatementAnalysis | undefined,
  ): CachedCatalog | readonly CatalogLookup[] | undefined {
    const { catalog } = this.#session.router;
    const model = catalog.sharedModel(analysis?.cache.reads ?? [], analysis?.cache.functions ?? []);
    if (model === undefined || !("objects" in model)) return model;
    return this.#cache.useModel(this.#database, model, catalog.model.source);
  }

  /**
   * Whether a temporary table of the session may hide the table that other sessions see under the same
   * name.
   */
  isShadowed(analysis: StatementAnalysis, protocol: Protocol): false | "pass" | "wait" {
    const { catalog } = this.#session.router;
    if (!catalog.temporaries.arePossible) return false;
    let unknown: CatalogLookup[] | undefined;
    for (const { name } of analysis.cache.reads) {
      const temporary = catalog.temporaries.has(name);
      if (temporary === true) return "pass";
      if (temporary === undefined) {
        unknown ??= [];
        unknown.push({ kind: "temporary", name });
      }
    }
    return unknown === undefined ? false : this.#runner.catalog(unknown, protocol) || "wait";
  }

  /**
   * Returns the tables that the result depends on, "never" if it is uncacheable, or "wait" if a
   * lookup was sent.
   */
  cacheability(
    analysis: StatementAnalysis,
    hint: CacheHint,
    protocol: Protocol,
  ): Cacheability | "wait" {
    const pids = this.#cache.orphans();
    if (pids !== undefined) return this.runLookups([{ kind: "processes", pids }], protocol);
    const cached = this.#cache.currentCatalog(this.#database)?.cacheability[hint].get(analysis);
    if (cached !== undefined) return cached;
    const catalog = this.catalogFor(analysis);
    if (catalog === undefined) return "never";
    if (!("facts" in catalog)) return this.#runner.catalog(catalog, protocol) || "wait";
    const cacheability = this.#checkCacheability(analysis, hint, catalog);
    catalog.cacheability[hint].set(analysis, cacheability);
    return cacheability;
  }

  #checkCacheability(
    analysis: StatementAnalysis,
    hint: CacheHint,
    catalog: CachedCatalog,
  ): Cacheability {
    const { cache } = analysis;
    const isForced = hint === "force";
    if (hint === "no" || !(isForced ? cache.isForceCacheable : cache.isCacheable)) return "never";
    const names = new Set<string>();
    for (const relation of cache.reads) {
      const traits = catalog.facts.relation(relation);
      const isCacheable =
        !this.#cache.isUnsafe(relation) && this.#cache.isCacheable(relation, traits);
      if (!isForced && !isCacheable) return "never";
      names.add(relation.name);
      for (const name of traits.names) names.add(name);
    }
    if (!isForced) {
      if (catalog.facts.mayHideCalls(analysis)) return "never";
      for (const called of cache.functions) {
        if (catalog.facts.function(called, this.#session.router) !== "plain") return "never";
      }
    }
    return this.#cache.versions.reads(this.#database, names);
  }

  runLookups(
    lookups: readonly CacheLookup[],
    protocol: Protocol,
    link = this.#session.primaryLink,
  ): "wait" {
    const version = this.#cache.versions.now;
    const sql = cacheSql(lookups);
    const onResult = (values: readonly (string | null)[] | undefined) => {
      if (values === undefined) return; // connection lost; the lookup will be retried
      for (const [index, lookup] of lookups.entries()) {
        this.#applyResult(lookup, values?.[index], { version, link });
      }
    };
    this.#runner.row(link, sql, protocol, onResult, () => this.#onFailed(lookups, link));
    return "wait";
  }

  #onFailed([first]: readonly CacheLookup[], link: NodeLink): void {
    const now = this.#cache.coarseNow;
    if (first?.kind === "position" || first?.kind === "replayed") this.#positionFailedAt = now;
    else if (first?.kind === "settings")
      this.spaces[link.id] = {
        space: undefined,
        expiresAt: now + RETRY_AFTER_MS,
      };
  }

  #applyResult(
    lookup: CacheLookup,
    result: string | null | undefined,
    { version, link }: { version: number; link: NodeLink },
  ): void {
    const database = this.#database;
    switch (lookup.kind) {
      case "settings": {
        const key = settingsKey(result);
        const space = key === undefined ? undefined : this.#cache.space(database, key);
        const expiresAt = this.#cache.coarseNow + SETTINGS_TTL_MS;
        this.spaces[link.id] = { space, expiresAt };
        return;
      }
      case "position":
        this.#cache.standbys.recordPosition(version, parseProgress(result));
        return;
      case "replayed":
        this.#cache.standbys.recordReplayed(this.#serverOf(link), parseProgress(result));
        return;
      case "processes":
        this.#cache.onOrphansExited(exitedProcesses(lookup.pids, result));
        return;
    }
  }
}
