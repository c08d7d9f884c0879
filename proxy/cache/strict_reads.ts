/**
 * `read_consistency = strict`: a standby serves a read only if it has replayed every commit from
 * before the read arrived. Writes may bypass pgpool, so both servers are queried for WAL positions.
 * Concurrent reads share the results.
 */

import type { NodeId } from "../../core/base/state.ts";
import type { Changes, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { Freshness, FreshnessLookups } from "../routing/freshness.ts";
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
  /**
   * Whether the session can read pg_proc and the relation catalogs; undefined if not checked yet.
   */
  readonly mayReadCatalogs: () => boolean | undefined;
  /** Changes made by the current transaction. */
  readonly uncommitted: () => Changes;
  /** Whether the transaction uses one snapshot for all statements. */
  readonly keepsSnapshot: () => boolean;
};

/** Primary position and replay position, each retried once if stale. */
const ROUNDS_MAX = 4;

export class StrictReads implements Freshness {
  protected readonly cache: QueryCache;
  protected readonly session: ReadingSession;
  /** The version that the current read must see. */
  #requiredVersion: number | undefined;
  #rounds = 0;

  constructor(cache: QueryCache, session: ReadingSession) {
    this.cache = cache;
    this.session = session;
  }

  of(analysis: StatementAnalysis | undefined, node: NodeId): "fresh" | "stale" | FreshnessLookups {
    this.#missing = undefined;
    const found = this.#check(analysis, node);
    if (typeof found === "object" && ++this.#rounds <= ROUNDS_MAX) return found;
    this.readFailed();
    return found === "fresh" ? "fresh" : "stale";
  }

  #check(
    analysis: StatementAnalysis | undefined,
    node: NodeId,
  ): "fresh" | "stale" | FreshnessLookups {
    if (analysis !== undefined && readsNothing(analysis)) return "fresh";
    const { standbys } = this.cache;
    const { serverOf, openSince, reportsWalPosition, uncommitted, keepsSnapshot } = this.session;
    // The query would take the transaction's snapshot before the replay position is known.
    if (uncommitted().kind !== "nothing" || keepsSnapshot()) return "stale";
    this.#requiredVersion ??= this.versionForRead();
    if (standbys.hasReplayed(serverOf(node), this.#requiredVersion, openSince(node)))
      return "fresh";
    this.#missing = this.#requiredVersion;
    if (!reportsWalPosition(node)) return "stale";
    if (!standbys.hasPosition(this.#requiredVersion)) {
      // Other pgpools sharing memcached cannot cache an orphaned writer's tables until its backend
      // exits.
      const pids = this.cache.orphans();
      const orphanLookups = pids === undefined ? [] : [{ kind: "processes", pids } as const];
      return { lookups: [{ kind: "position" }, ...orphanLookups], node: undefined };
    }
    if (this.#queriedVersion === this.#requiredVersion) return "stale";
    if (this.session.canQuery()) this.#queriedVersion = this.#requiredVersion;
    return { lookups: [{ kind: "replayed" }], node };
  }
  /** The version for which the standby was last queried. */
  #queriedVersion: number | undefined;

  protected versionForRead(): number {
    return this.cache.versions.mark();
  }

  /** The next read must also see later commits. */
  readFailed(): void {
    this.#requiredVersion = undefined;
    this.#rounds = 0;
  }

  /** Every read needs a new query. */
  isFresh(_analysis: StatementAnalysis, _node: NodeId): boolean {
    return false;
  }

  /** A concurrent session may have queried another standby. */
  isFreshFallback(node: NodeId): boolean {
    const { serverOf, openSince } = this.session;
    const required = this.#missing;
    return (
      required !== undefined &&
      this.cache.standbys.hasReplayed(serverOf(node), required, openSince(node))
    );
  }
  /** The change that was missing on the last node. */
  #missing: number | undefined;

  readonly alwaysQueries: boolean = true;
  readonly isAhead = false;
  whenVisible(): void {}
  onResponsesComplete(): void {}
  onPrimaryResponse(): void {}
  transactionEnded(): void {}
}

const readsNothing = ({ cache, indirectTempAccess }: StatementAnalysis): boolean =>
  cache.isForceCacheable &&
  cache.reads.length === 0 &&
  cache.functions.length === 0 &&
  indirectTempAccess === "nothing";
