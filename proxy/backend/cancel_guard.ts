/**
 * Withholds cancel requests from commits. Canceling the wait for a synchronous standby makes the
 * transaction visible and reports success, although a failover can lose it.
 */
import { setTimeout as delay } from "node:timers/promises";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import {
  mayHaveWaitingCommits,
  requiresReplicatedCommits,
} from "../../core/cluster/synchronous/commit_waits.ts";
import { StandbyHistory } from "../../core/cluster/synchronous/standby_history.ts";
import type { Config } from "../../core/config/schema.ts";
import type { CancelCheck } from "./backend.ts";
import { queryRows } from "./backend_query.ts";
import type { MonitorConnections } from "./monitor_connections.ts";
import { singleFlight } from "./server_probes.ts";

/** Never aborted: a shutdown also cancels statements. */
const QUERY_LIMIT = { timeoutMs: 3000, signal: new AbortController().signal };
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
  readonly monitorConnections: Pick<MonitorConnections, "query"> | undefined;
}

export class CancelGuard {
  readonly #cluster: GuardedCluster;
  /** Concurrent checks share one query: without a standby, every commit waits. */
  readonly #queries = new Map<NodeId, Promise<ReadonlySet<number> | undefined>>();
  readonly #history = new StandbyHistory();

  constructor(cluster: GuardedCluster) {
    this.#cluster = cluster;
  }

  observe(state: ClusterState): void {
    this.#history.observe(state);
  }

  get isEnabled(): boolean {
    return requiresReplicatedCommits(this.#cluster.config, this.#history.hasSeenStandby);
  }

  /** Undefined if a cancel request to this node needs no check. */
  checkFor(node: NodeId): CancelCheck | undefined {
    if (!this.isEnabled || !mayHaveWaitingCommits(this.#cluster.state, node)) return undefined;
    return (pid) => this.#awaitCommitEnd(node, pid);
  }

  /** Resolves to false if the process is still committing after `COMMIT_WAIT_MS`, or probably is. */
  async #awaitCommitEnd(node: NodeId, pid: number): Promise<boolean> {
    const deadline = performance.now() + COMMIT_WAIT_MS;
    for (let wasCommitting = false; ; wasCommitting = true) {
      const pids = await singleFlight(this.#queries, node, () => this.#committingPids(node));
      if (pids === undefined) {
        // A full server refuses the login just when clients need to cancel.
        const { config, state } = this.#cluster;
        return (
          !wasCommitting && !this.#history.isStandbyMissing(config.synchronous_mode, state, node)
        );
      }
      if (!pids.has(pid)) return true;
      if (performance.now() >= deadline) return false;
      await delay(POLL_INTERVAL_MS);
    }
  }

  /** Undefined if the query fails. */
  async #committingPids(node: NodeId): Promise<ReadonlySet<number> | undefined> {
    const rows = await this.#cluster.monitorConnections
      ?.query(node, QUERY_LIMIT, (backend) => queryRows(backend, committingSql))
      .catch(() => undefined);
    return rows && new Set(rows.map(([pid]) => Number(pid)));
  }
}
