/**
 * `read_consistency`: decides whether a standby has replayed all changes that a read must see, from
 * table versions (table_versions.ts) and WAL positions (standby_progress.ts). If either is unknown,
 * the read goes to the primary.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { Changes, FunctionName, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isComparableName, tableKey } from "../../core/sql/syntax/parse_tree.ts";
import type { Analyzer } from "../catalog/cache_facts.ts";
import type { WalFence } from "../fence/wal_fence.ts";
import type { CatalogLookup } from "../routing/catalog_lookups.ts";
import type { FreshnessLookups, TrackedFreshness } from "../routing/freshness.ts";
import { acquiresSnapshot } from "../routing/snapshot_routing.ts";
import type { CachedCatalog, CachedDatabase, ReadSet } from "./cached_database.ts";
import { EarlyCommits } from "./early_commits.ts";
import type { QueryCache } from "./query_cache.ts";
import type { ServerKey } from "./standby_progress.ts";

/** The functions of a session that are needed to decide where it can read. */
export type ReadingSession = {
  /** The server that would run a read sent to this node now. */
  readonly serverOf: (node: NodeId) => ServerKey;
  /** Since when the connection to this node has been open, as a serial number of `StandbyProgress`. */
  readonly openSince: (node: NodeId) => number;
  /** Whether this node and the primary can return WAL positions. */
  readonly reportsWalPosition: (node: NodeId) => boolean;
  /** Whether a query can be sent now; else the read waits and is decided on again. */
  readonly canQuery: () => boolean;
  /** The catalog for this statement, or the lookups that it needs; undefined if the session can get none. */
  readonly catalogFor: (
    analysis: StatementAnalysis | undefined,
  ) => CachedCatalog | readonly CatalogLookup[] | undefined;
  readonly analyzer: Analyzer;
  /** Changes made by the current transaction. */
  readonly uncommitted: () => Changes;
  /** Whether the transaction uses one snapshot for all statements. */
  readonly keepsSnapshot: () => boolean;
  /** Routes the waiting read again. */
  readonly resume: () => void;
};

/** "anything" for a read of unknown tables. */
type Dependencies = ReadSet | "anything";

export class FreshReads implements TrackedFreshness {
  readonly #cache: QueryCache;
  readonly #database: CachedDatabase;
  /** `session`: changes of other sessions count only after this session may have seen them. */
  readonly #scope: "session" | "global";
  readonly #session: ReadingSession;
  readonly #fence: WalFence | undefined;
  readonly #earlyCommits: EarlyCommits;
  /** An internal query has taken the transaction's snapshot on a standby. */
  #hasSnapshot = false;
  /** Lookup rounds for the current routing decision. */
  #rounds = 0;
  /** Tables that were stale on the last node checked. Another standby may be current. */
  #missing: Dependencies | undefined;
  /** The latest version that this session may have seen. */
  #seen = 0;
  /** The standby of the last read, and its time as a serial number of `StandbyProgress`. */
  #reader: ServerKey | undefined;
  #readAt = 0;

  constructor(options: {
    readonly cache: QueryCache;
    readonly database: CachedDatabase;
    readonly scope: "session" | "global";
    readonly session: ReadingSession;
    readonly fence?: WalFence | undefined;
  }) {
    this.#fence = options.fence;
    this.#cache = options.cache;
    this.#database = options.database;
    this.#scope = options.scope;
    this.#session = options.session;
    this.#earlyCommits = new EarlyCommits(this.#cache.versions, this.#database);
  }

  of(analysis: StatementAnalysis | undefined, node: NodeId): "fresh" | "stale" | FreshnessLookups {
    this.#missing = undefined;
    const found = this.#check(analysis, node);
    this.#rounds = typeof found === "object" ? this.#rounds + 1 : 0;
    if (this.#rounds <= ROUNDS_MAX) return found;
    this.#rounds = 0;
    return "stale";
  }

  #check(
    analysis: StatementAnalysis | undefined,
    node: NodeId,
  ): "fresh" | "stale" | FreshnessLookups {
    const changes = this.#session.uncommitted();
    // The transaction has uncommitted DDL.
    if (changes.kind === "database" || changes.kind === "all") return "stale";
    // The snapshot taken now serves all reads of the transaction.
    const reads = this.#session.keepsSnapshot() ? "anything" : this.#dependenciesOf(analysis);
    if (reads !== "anything" && "lookups" in reads) return reads;
    if (
      reads !== "anything" &&
      reads.tables.length === 0 &&
      analysis?.indirectTempAccess === "nothing"
    )
      return "fresh";
    if (changes.kind === "tables" && this.#affects(changes, reads)) return "stale";
    // The standby has taken the snapshot before its replay position was known.
    if (this.#hasSnapshot) return "stale";
    const needed = this.#requiredVersion(reads, node);
    if (needed === undefined) return "stale";
    if (this.#hasReplayed(node, needed)) {
      this.#recordRead(node, reads);
      return "fresh";
    }
    this.#missing = reads;
    if (!this.#session.reportsWalPosition(node)) return "stale";
    switch (
      this.#cache.standbys.nextQuery(this.#session.serverOf(node), needed, this.#session.canQuery())
    ) {
      case "nothing":
        return "stale";
      case "position":
        return { lookups: [{ kind: "position" }], node: undefined };
      case "replayed":
        this.#hasSnapshot = this.#session.keepsSnapshot();
        return { lookups: [{ kind: "replayed" }], node };
    }
  }

  isFresh(analysis: StatementAnalysis, node: NodeId): boolean {
    const { uncommitted, keepsSnapshot } = this.#session;
    if (uncommitted().kind !== "nothing" || keepsSnapshot() || this.#hasSnapshot) return false;
    const catalog = this.#cache.currentCatalog(this.#database);
    if (catalog === undefined || this.#cache.hasOrphans) return false;
    const reads = catalog.dependencies.get(analysis);
    const needed = reads && this.#requiredVersion(reads, node);
    if (reads === undefined || needed === undefined || !this.#hasReplayed(node, needed))
      return false;
    this.#recordRead(node, reads);
    return true;
  }

  /** Sends no queries, so only a standby that is known to be fresh qualifies. */
  ofFallback(node: NodeId): "fresh" | "stale" {
    const reads = this.#missing;
    const needed = reads && this.#requiredVersion(reads, node);
    if (reads === undefined || needed === undefined || !this.#hasReplayed(node, needed))
      return "stale";
    this.#recordRead(node, reads);
    return "fresh";
  }

  /** Uses the fence's connections, since the primary's position cannot be queried through its full pool. */
  retry(node: NodeId): void {
    const [fence, missing] = [this.#fence, this.#missing];
    if (fence === undefined || missing === undefined) return;
    const [version, point] = [this.#cache.versions.now, fence.nextPoint];
    const onDone = (hasPassed: boolean) => {
      if (!hasPassed || point.position === undefined) return;
      const { lsn, timeline, xmax: xid } = point.position;
      this.#cache.standbys.recordCommitted(version, { lsn, timeline, xid });
      if (this.#missing === missing && this.#session.canQuery()) this.#session.resume();
    };
    fence.wait(node, { point, openedAt: 0, startedAt: fence.clock(), onDone });
  }

  #hasReplayed(node: NodeId, needed: number): boolean {
    if (needed === 0 && this.#scope === "session") return true;
    const { serverOf, openSince } = this.#session;
    return this.#cache.standbys.hasReplayed(serverOf(node), needed, openSince(node));
  }

  #recordRead(node: NodeId, reads: Dependencies): void {
    this.#seen = this.#seenBefore(node);
    this.#reader = this.#session.serverOf(node);
    this.#readAt = this.#cache.standbys.serial;
    this.#earlyCommits.read(reads);
  }

  #affects(changes: Changes, reads: Dependencies): boolean {
    if (reads === "anything") return true;
    const targets = this.#cache.versions.targetsOf(this.#database, changes);
    return targets.some((target) => reads.dependencies.includes(target));
  }

  readFailed(): void {
    this.#rounds = 0;
  }

  transactionEnded(): void {
    this.#hasSnapshot = false;
  }

  /** Called when no responses are pending. */
  onResponsesComplete(): void {
    this.#earlyCommits.onResponsesComplete();
  }

  get isAhead(): boolean {
    return this.#earlyCommits.arePending;
  }

  whenVisible(then: () => void): void {
    this.#earlyCommits.whenVisible(then);
  }

  onPrimaryResponse(): void {
    this.#seen = this.#latest;
    this.#missing = undefined;
  }

  get #latest(): number {
    const { versions } = this.#cache;
    // While a change is being committed, it is unknown whether the session has seen it.
    return versions.isIdle ? versions.now : Number.POSITIVE_INFINITY;
  }

  /** The last change that the session may have seen before it reads on this node. */
  #seenBefore(node: NodeId): number {
    // Another standby may be ahead of this one, and so may this one have been before a restart.
    const isSame =
      this.#reader === this.#session.serverOf(node) &&
      this.#session.openSince(node) <= this.#readAt;
    return this.#reader === undefined || isSame ? this.#seen : this.#latest;
  }

  /** The version that the node must have replayed; undefined during a pending commit. */
  #requiredVersion(reads: Dependencies, node: NodeId): number | undefined {
    const { versions } = this.#cache;
    // The standby may show the change before the primary does.
    if (reads !== "anything" && versions.hasPendingCommit(reads)) return undefined;
    const changedAt =
      reads === "anything" ? versions.lastChangeIn(this.#database) : versions.changedAt(reads);
    if (changedAt === undefined) return undefined;
    return this.#scope === "session" ? Math.min(changedAt, this.#seenBefore(node)) : changedAt;
  }

  /** The statement's read set, or the lookups needed to determine it. */
  #dependenciesOf(analysis: StatementAnalysis | undefined): Dependencies | FreshnessLookups {
    const pids = this.#cache.orphans();
    if (pids !== undefined) return { lookups: [{ kind: "processes", pids }], node: undefined };
    const cached =
      analysis && this.#cache.currentCatalog(this.#database)?.dependencies.get(analysis);
    if (cached !== undefined) return cached;
    // A lookup would take the snapshot, after which SET TRANSACTION fails.
    if (analysis && !acquiresSnapshot(analysis)) return "anything";
    // Even a read of unknown tables loads the catalog, without which each write affects all tables.
    if (analysis === undefined && this.#database.catalog !== undefined) return "anything";
    const catalog = this.#session.catalogFor(analysis);
    if (catalog !== undefined && !("facts" in catalog))
      return { lookups: [], node: undefined, catalog };
    if (catalog === undefined || analysis === undefined) return "anything";
    const names = namesRead(analysis, catalog, this.#session.analyzer);
    const reads =
      names === undefined ? "anything" : this.#cache.versions.reads(this.#database, names);
    catalog.dependencies.set(analysis, reads);
    return reads;
  }
}

/**
 * After this many rounds the read goes to the primary, since DDL may outpace the lookups.
 */
const ROUNDS_MAX = 20;

/**
 * The `tableKey` of each table that the statement reads; undefined when they are unknown.
 */
function namesRead(
  analysis: StatementAnalysis,
  catalog: CachedCatalog,
  analyzer: Analyzer,
): readonly string[] | undefined {
  const { cache } = analysis;
  if (!cache.isForceCacheable || catalog.facts.mayHideCalls(analysis)) return undefined;
  const names = new Set<string>();
  const functions = [...cache.functions];
  for (const relation of cache.reads) {
    const traits = catalog.facts.relation(relation);
    if (traits.isSystem || !isComparableName(relation.key)) return undefined;
    names.add(tableKey(relation));
    for (const name of traits.names) names.add(name);
    functions.push(...traits.functions);
  }
  for (const called of functions) {
    const effect = catalog.facts.function(called, analyzer);
    if (effect !== "plain" && (effect !== "reads" || mayReadTables(called))) return undefined;
  }
  return [...names];
}

/** Built-in functions that run a query or inspect tables and sequences. */
const mayReadTables = ({ name }: FunctionName): boolean =>
  /^(?:pg_|lo_|has_|ts_stat|ts_rewrite|txid_|query_to_|cursor_to_|table_to_|schema_to_|database_to_|currval|lastval)/.test(
    name,
  );
