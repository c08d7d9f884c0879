/**
 * Withholds cancel requests from commits. Canceling the wait for a synchronous standby makes the
 * transaction visible and reports success, although a failover can lose it.
 */
import { setTimeout as delay } from "node:timers/promises";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import {
  hasSynchronousStandby,
  mayHaveWaitingCommits,
  requiresReplicatedCommits,
} from "../../core/cluster/synchronous/commit_waits.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend, CancelCheck } from "./backend.ts";
import { queryRows } from "./backend_query.ts";
import { withTimeout } from "./server_probes.ts";

const QUERY_TIMEOUT_MS = 3000;
/** A commit with a healthy standby ends well within this time. */
const COMMIT_WAIT_MS = 1000;
const POLL_INTERVAL_MS = 25;

/**
 * A cancel that arrives while the commit record is written stays pending, and ends the wait that
 * follows. `state` is null if the user may not see the wait event.
 */
const committingSql = `SELECT pid FROM pg_catalog.pg_stat_activity
  WHERE wait_event = 'SyncRep' OR backend_xid IS NOT NULL
    AND (state IS NULL OR wait_event ~* '^(wal|xact|clog|commit|slru|twophase)')`;

export interface GuardedCluster {
  readonly config: Config;
  readonly state: ClusterState;
  openMonitor(node: NodeId, signal: AbortSignal): Promise<Backend>;
}

export class CancelGuard {
  readonly #cluster: GuardedCluster;
  readonly #monitors = new Map<NodeId, CommitMonitor>();
  #hasSeenStandby = false;

  constructor(cluster: GuardedCluster) {
    this.#cluster = cluster;
  }

  /** A standby that has failed is no longer reported, but commits still wait for it. */
  observe(state: ClusterState): void {
    this.#hasSeenStandby ||= hasSynchronousStandby(state);
  }

  get isEnabled(): boolean {
    return requiresReplicatedCommits(this.#cluster.config, this.#hasSeenStandby);
  }

  /** Undefined if a cancel request to this node needs no check. */
  checkFor(node: NodeId): CancelCheck | undefined {
    if (!this.isEnabled || !mayHaveWaitingCommits(this.#cluster.state, node)) return undefined;
    return (pid) => this.#awaitCommitEnd(node, pid);
  }

  /** Resolves to false if the process is still committing after `COMMIT_WAIT_MS`. */
  async #awaitCommitEnd(node: NodeId, pid: number): Promise<boolean> {
    const monitor =
      this.#monitors.get(node) ??
      new CommitMonitor((signal) => this.#cluster.openMonitor(node, signal));
    this.#monitors.set(node, monitor);
    monitor.users++;
    try {
      const deadline = performance.now() + COMMIT_WAIT_MS;
      while ((await monitor.committingPids()).has(pid)) {
        if (performance.now() >= deadline) return false;
        await delay(POLL_INTERVAL_MS);
      }
      return true;
    } finally {
      if (--monitor.users === 0) {
        this.#monitors.delete(node);
        monitor.close();
      }
    }
  }
}

/** Concurrent checks share one connection and one query: without a standby, every commit waits. */
class CommitMonitor {
  users = 0;
  readonly #open: (signal: AbortSignal) => Promise<Backend>;
  #backend: Backend | undefined;
  #pending: Promise<ReadonlySet<number>> | undefined;

  constructor(open: (signal: AbortSignal) => Promise<Backend>) {
    this.#open = open;
  }

  committingPids(): Promise<ReadonlySet<number>> {
    this.#pending ??= this.#query().finally(() => {
      this.#pending = undefined;
    });
    return this.#pending;
  }

  async #query(): Promise<ReadonlySet<number>> {
    try {
      this.#backend ??= await withTimeout(QUERY_TIMEOUT_MS, this.#open);
      const rows = await queryRows(this.#backend, committingSql, QUERY_TIMEOUT_MS);
      return new Set(rows.map(([pid]) => Number(pid)));
    } catch (error) {
      this.close();
      throw error;
    }
  }

  close(): void {
    this.#backend?.close();
    this.#backend = undefined;
  }
}
