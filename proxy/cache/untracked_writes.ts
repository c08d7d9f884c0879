/**
 * Without a standby every read goes to the primary, so new sessions skip the write tracking of
 * `read_consistency`. Their writes count as one pending commit to all tables until tracking resumes.
 */
import { type ClusterState, isLive } from "../../core/base/state.ts";
import type { QueryCache } from "./query_cache.ts";

/** No session polls orphaned backends meanwhile, and an old PID may have been reused. */
const ORPHAN_TTL_MS = 10 * 60_000;

const hasStandby = ({ nodes }: ClusterState): boolean => nodes.filter(isLive).length > 1;

export class UntrackedWrites {
  readonly #cache: QueryCache;
  /** Set while untracked sessions may exist. */
  #endCommit: (() => void) | undefined;
  /** Expiry times by backend PID, oldest first. */
  readonly #orphans = new Map<number, number>();

  constructor(cache: QueryCache) {
    this.#cache = cache;
  }

  /** Returns whether a new session may skip write tracking. */
  tryBegin(cluster: ClusterState): boolean {
    const cache = this.#cache;
    if (cache.cachesResults || cache.shared !== undefined || hasStandby(cluster)) return false;
    this.#endCommit ??= cache.beginExternalWrites();
    return true;
  }

  /** An untracked session left a statement running, which may still commit. */
  addOrphan(pid: number): void {
    this.#orphans.delete(pid);
    this.#orphans.set(pid, this.#cache.clock() + ORPHAN_TTL_MS);
    this.#expireOrphans();
  }

  /** If this returns true, all sessions must start tracking before the next read is routed. */
  tryEnd(cluster: ClusterState): boolean {
    if (this.#endCommit === undefined || !hasStandby(cluster)) return false;
    const { versions } = this.#cache;
    const database = versions.database("");
    this.#expireOrphans();
    for (const pid of this.#orphans.keys())
      this.#cache.abandon(database, versions.beginCommit(database, { kind: "all" }), [], pid);
    this.#orphans.clear();
    this.#endCommit();
    this.#endCommit = undefined;
    return true;
  }

  #expireOrphans(): void {
    const now = this.#cache.clock();
    for (const [pid, expiresAt] of this.#orphans) {
      if (expiresAt > now) return;
      this.#orphans.delete(pid);
    }
  }
}
