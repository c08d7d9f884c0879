/**
 * The query cache of one engine: results, their dependencies, and the parameters that decide what is
 * cached. Sessions use it through their `SessionCache`.
 */

import type { Clock } from "../../core/base/ports.ts";
import { anchoredPattern } from "../../core/base/posix_regex.ts";
import type { Config } from "../../core/config/schema.ts";
import type { CacheView } from "../../core/reports/view/view.ts";
import type { Changes, RelationName } from "../../core/sql/analysis/analyze.ts";
import type { RelationTraits } from "../catalog/cache_facts.ts";
import type { DatabaseModel } from "../catalog/database_model.ts";
import type { ModelSource } from "../catalog/model_source.ts";
import { CachedCatalog, type CachedDatabase, type VersionedDependency } from "./cached_database.ts";
import { CachedResult, ResultSpace, ResultStore } from "./result_store.ts";
import type { SharedResults } from "./shared_results.ts";
import { StandbyProgress } from "./standby_progress.ts";
import {
  type InvalidationCause,
  type PendingCommit,
  type ReadMark,
  TableVersions,
} from "./table_versions.ts";

/** Property names are parameter names. */
export type QueryCacheParams = Pick<
  Config,
  | "memqcache_total_size"
  | "memqcache_max_num_cache"
  | "memqcache_expire"
  | "memqcache_maxcache"
  | "memqcache_auto_cache_invalidation"
  | "cache_safe_memqcache_table_list"
  | "cache_unsafe_memqcache_table_list"
  | "memory_cache_enabled"
  | "read_consistency"
>;

/**
 * A writer whose connection was lost with COMMIT pending. It may commit until its backend exits.
 */
type Orphan = {
  readonly database: CachedDatabase;
  readonly commit: PendingCommit;
  readonly pid: number;
  /** For `invalidateIfDdl`. */
  readonly names: ReadonlySet<string> | undefined;
  readonly counted: readonly VersionedDependency[];
};

/** Poll interval for the backends of orphaned writers. */
const ORPHAN_CHECK_MS = 1000;

export class QueryCache {
  readonly store: ResultStore;
  readonly versions: TableVersions;
  readonly standbys: StandbyProgress;
  /** The results in memcached; undefined when they are kept in this process. */
  readonly shared: SharedResults | undefined;
  readonly clock: Clock;
  /** The time, up to a second late: reading the clock costs as much as finding a result. */
  coarseNow: number;
  readonly #countMax: number;
  readonly #bytesMax: number;
  readonly #expireMs: number;
  readonly #isStrict: boolean;
  readonly resultMax: number;
  /** False under `read_consistency = strict`, where it only reports writes to other pgpools. */
  readonly cachesResults: boolean;
  #safe: readonly RegExp[] = [];
  #unsafe: readonly RegExp[] = [];
  /** memqcache_auto_cache_invalidation. DDL and privilege changes always invalidate. */
  invalidatesOnWrite = true;
  hits = 0;
  /** SELECTs that were not answered from the cache. */
  selects = 0;
  #orphans: readonly Orphan[] = [];
  #orphansCheckedAt = Number.NEGATIVE_INFINITY;

  /** `clock` must be monotonic, in milliseconds. */
  constructor(options: {
    readonly params: QueryCacheParams;
    readonly clock: Clock;
    /**
     * Makes the connection to memcached. The argument is called when another pgpool has changed
     * something.
     */
    readonly shared?: (onChanged: (dependency: VersionedDependency) => void) => SharedResults;
  }) {
    const { params, clock } = options;
    this.clock = clock;
    this.coarseNow = clock();
    this.#bytesMax = params.memqcache_total_size;
    this.#countMax = params.memqcache_max_num_cache;
    this.#expireMs = params.memqcache_expire * 1000;
    this.resultMax = params.memqcache_maxcache;
    this.#isStrict = params.read_consistency === "strict";
    // Writes that did not come through pgpool are unknown here.
    this.cachesResults = params.memory_cache_enabled && !this.#isStrict;
    this.store = new ResultStore({ bytesMax: this.#bytesMax, countMax: this.#countMax });
    this.versions = new TableVersions(this.store);
    this.standbys = new StandbyProgress(clock);
    this.shared = options.shared?.((dependency) => this.versions.onRemoteChange(dependency));
    this.configure(params);
  }

  /** Called on reload. */
  configure(params: QueryCacheParams): void {
    this.invalidatesOnWrite =
      params.memqcache_auto_cache_invalidation || params.read_consistency !== "eventual";
    this.#safe = patterns(params.cache_safe_memqcache_table_list);
    this.#unsafe = patterns(params.cache_unsafe_memqcache_table_list);
    this.versions.clearCacheability();
  }

  /** Must be called once a second. */
  tick(): void {
    this.coarseNow = this.clock();
  }

  // ---------------------------------------------------------------- cacheability

  /** Whether the lists and the properties of this table allow caching its results. */
  isCacheable(relation: RelationName, traits: RelationTraits): boolean {
    if (traits.isSystem || traits.isForeign || traits.hasRowSecurity) return false;
    return !traits.needsSafeList || matches(this.#safe, relation);
  }

  isUnsafe(relation: RelationName): boolean {
    return this.#unsafe.length > 0 && matches(this.#unsafe, relation);
  }

  /** `model` must be up to date. */
  useModel(database: CachedDatabase, model: DatabaseModel, source: ModelSource): CachedCatalog {
    const before = database.catalog;
    if (before?.model === model) return before;
    const catalog = new CachedCatalog(model, source);
    database.catalog = catalog;
    database.source = source;
    this.versions.extendCommits(database);
    // Recent writes may have affected more tables than the old model showed.
    if (before !== undefined) this.versions.invalidate(database, wholeDatabase, "definition");
    return catalog;
  }

  /** The database's catalog, unless a session must check its version first. */
  currentCatalog({ catalog }: CachedDatabase): CachedCatalog | undefined {
    return catalog?.source.isCurrent(catalog.model, this.coarseNow) ? catalog : undefined;
  }

  /** Called after DDL that bypassed pgpool. */
  onExternalDdl(name: string): void {
    const database = this.versions.database(name);
    this.versions.invalidate(database, { kind: "database", isDdl: true }, "definition");
  }

  /** A committed transaction has called or written objects with these names. Returns whether it may have run DDL. */
  invalidateIfDdl(database: CachedDatabase, names: ReadonlySet<string>): boolean {
    const facts = database.source?.isolation;
    if (!names.values().some((name) => facts?.mayDefineObjects(name))) return false;
    this.versions.invalidate(database, { kind: "database", isDdl: true }, "definition");
    return true;
  }

  // ---------------------------------------------------------------- results

  space(database: CachedDatabase, settings: string): ResultSpace {
    let space = database.spaces.get(settings);
    if (space === undefined) {
      // Clients choose their settings, so those without results are removed.
      if (database.spaces.size >= SWEEP_THRESHOLD) sweep(database.spaces);
      space = new ResultSpace(database.name, settings);
      database.spaces.set(settings, space);
    }
    return space;
  }

  /** The cached result, if still valid. */
  find(space: ResultSpace, key: string): CachedResult | undefined {
    return this.store.find(space, key, this.clock);
  }

  /** Caches a result unless a dependency changed after the query was sent. */
  put(space: ResultSpace, key: string, bytes: Uint8Array, mark: ReadMark): boolean {
    if (!this.versions.isValid(mark)) return false;
    const expiresAt =
      this.#expireMs === 0 ? Number.POSITIVE_INFINITY : this.clock() + this.#expireMs;
    const { tables: dependencies, database } = mark.reads;
    // The session may reference a space that was swept while empty.
    const listed = database.spaces.get(space.settings) ?? space;
    if (listed === space) database.spaces.set(space.settings, space);
    return this.store.add(new CachedResult({ space: listed, key, bytes, dependencies, expiresAt }));
  }

  /** The key of a result in memcached. */
  sharedKey(space: ResultSpace, key: string): string {
    return `${space.path}\0${key}`;
  }

  /** PGPOOL SET CACHE DELETE: removes the results of a text in this database, for all settings. */
  deleteQuery(name: string, sql: string): boolean {
    let found = false;
    for (const space of this.versions.database(name).spaces.values()) {
      const { results } = space;
      if (this.shared !== undefined && space.used) {
        void this.shared.delete(this.sharedKey(space, sql));
        found = true;
      }
      for (const [key, result] of results) {
        if (textOf(key) !== sql) continue;
        this.store.remove(result);
        this.versions.invalidated.command++;
        found = true;
      }
    }
    return found;
  }

  /** Clients of other pgpools may have written until now, so all tables count as changed. */
  onExternalWrites(): void {
    this.versions.invalidate(this.versions.database(""), everything, "failover");
  }

  /**
   * Another process may write until the returned function is called. Meanwhile nothing is cached.
   * Undefined if memcached already tracks those writes.
   */
  beginExternalWrites(): (() => void) | undefined {
    if (this.shared !== undefined) return undefined;
    const database = this.versions.database("");
    const commit = this.versions.beginCommit(database, everything);
    return () => this.versions.endCommit(database, commit);
  }

  /** Removes all results. */
  clear(cause: InvalidationCause): void {
    void this.shared?.clear();
    if (cause === "failover") {
      this.standbys.clear();
      for (const { commit, counted } of this.#orphans) {
        this.versions.cancelCommit(commit);
        void this.shared?.unregisterWriter(counted);
      }
      this.#orphans = [];
    }
    this.versions.invalidate(this.versions.database(""), everything, cause);
  }

  // ---------------------------------------------------------------- orphans

  /** The connection of a writer was lost or closed, and it is unknown whether it has committed. */
  abandon(
    database: CachedDatabase,
    commit: PendingCommit,
    counted: readonly VersionedDependency[],
    pid: number,
    names?: ReadonlySet<string>,
  ): void {
    // Strict reads query WAL positions, so only other pgpools may have to wait for this writer.
    if (this.#isStrict && counted.length === 0) this.versions.endCommit(database, commit);
    else this.#orphans = [...this.#orphans, { database, commit, pid, counted, names }];
  }

  /**
   * Backend pids of orphaned writers, if it is time to check them. Any session in any database can
   * do so.
   */
  orphans(): readonly number[] | undefined {
    if (this.#orphans.length === 0) return undefined;
    const now = this.clock();
    if (now - this.#orphansCheckedAt < ORPHAN_CHECK_MS) return undefined;
    this.#orphansCheckedAt = now;
    return this.#orphans.map(({ pid }) => pid);
  }

  /** These processes have ended, so their commits are visible now. */
  onOrphansExited(pids: readonly number[]): void {
    const gone = this.#orphans.filter(({ pid }) => pids.includes(pid));
    this.#orphans = this.#orphans.filter(({ pid }) => !pids.includes(pid));
    for (const { database, commit, counted, names } of gone) {
      this.versions.endCommit(database, commit);
      if (names !== undefined) this.invalidateIfDdl(database, names);
      void this.shared?.unregisterWriter(counted);
    }
  }

  // ---------------------------------------------------------------- statistics

  /** The values for SHOW pool_cache, whose columns are about Pgpool-II's blocks of shared memory. */
  view(): CacheView {
    const { store, versions } = this;
    const isLocal = this.shared === undefined;
    const used = store.resultBytes + ITEM_OVERHEAD * store.count;
    return {
      hits: this.hits,
      selects: this.selects,
      hashEntries: isLocal ? 2 ** Math.ceil(Math.log2(Math.max(1, this.#countMax))) : 0,
      usedHashEntries: store.count,
      entries: store.count,
      usedSize: used,
      freeSize: isLocal ? Math.max(0, this.#bytesMax - used) : 0,
      fragmentSize: 0,
      evicted: store.counters.evicted,
      expired: store.counters.expired,
      added: store.counters.added,
      forgotten: { ...versions.invalidated },
    };
  }
}

/** The statement in a key. Bound values follow after a NUL, which a statement cannot contain. */
function textOf(key: string): string {
  const end = key.indexOf("\0");
  return end < 0 ? key : key.slice(0, end);
}

/** The size of an entry in Pgpool-II's memory without the result. */
const ITEM_OVERHEAD = 48;
const SWEEP_THRESHOLD = 1000;

const everything: Changes = { kind: "all" };
const wholeDatabase: Changes = { kind: "database", isDdl: false };

function sweep(spaces: Map<string, ResultSpace>): void {
  for (const [key, { results }] of spaces) if (results.size === 0) spaces.delete(key);
}

const patterns = (items: readonly string[]): readonly RegExp[] =>
  items.map(anchoredPattern).filter((pattern) => pattern !== undefined);

/** Compares the name with and without its schema, since the list may have either. */
function matches(list: readonly RegExp[], { schema, name }: RelationName): boolean {
  const qualified = schema === undefined ? undefined : `${schema}.${name}`;
  return list.some((each) => each.test(name) || (qualified !== undefined && each.test(qualified)));
}
