/** Builds the status summary that summary_schema.ts defines. */

import {
  type BackendNode,
  type ClusterState,
  isLive,
  roleOf,
  settledPrimaryOrMain,
} from "../../base/state.ts";
import { productVersion } from "../../base/version.ts";
import { usesTransactionPooling } from "../../config/pool_modes.ts";
import { hasWritableNode } from "../../failover/diagnosis/faults.ts";
import { isAvailable } from "../../failover/health/readiness.ts";
import {
  costliestCauses,
  costliestPools,
  type PoolIsolation,
  totalsOf,
} from "../isolation/counts.ts";
import { isolationReasons } from "../isolation/reasons.ts";
import { lockRowsOf } from "../show/locks.ts";
import { connectionsOf, waitersOf } from "./clients.ts";
import type { DatabaseTraffic } from "./counters.ts";
import type { ClusterEvent } from "./events.ts";
import { withShares } from "./pool_holders.ts";
import { pinsOf, poolKey, poolUsageOf } from "./pool_usage.ts";
import { readRoutesOf } from "./read_routes.ts";
import type { NodeSummary, PoolSummary, StatusSummary } from "./summary_schema.ts";
import type { AdminView, Histogram, PoolHolder, PoolId } from "./view.ts";

/** `rowsMax` limits the lists of holders and of causes of isolation work. */
export function summarize(
  current: AdminView,
  now: number,
  events: readonly ClusterEvent[],
  rowsMax = 50,
): StatusSummary {
  const processes = current.processes();
  const pooled = current.pooledClients();
  const view = { ...current, processes: () => processes, pooledClients: () => pooled };
  const { cluster, gate } = view;
  const named = [...new Set(gate.named)];
  const times = view.totals();
  const all = [...times.databases.values()];
  const sum = (what: keyof DatabaseTraffic) => all.reduce((total, each) => total + each[what], 0);
  const cache = view.cache();
  return {
    version: productVersion,
    started_at: view.startedAt,
    now,
    port: view.config.port,
    mode: cluster.mode,
    ongoing: cluster.ongoing ?? null,
    paused: gate.isPaused(undefined) ? ["*"] : named.filter((name) => gate.isPaused(name)),
    disabled: named.filter((name) => gate.isDisabled(name)),
    nodes: nodesOf(view),
    clients: countsOf(view, now),
    queries: sum("queries"),
    transactions: sum("transactions"),
    received_bytes: sum("received"),
    sent_bytes: sum("sent"),
    requests: histogramJson(times.requests),
    own: histogramJson(times.overhead),
    waits: histogramJson(times.waits),
    pools: poolsOf(view, now),
    pins: pinsOf(view),
    reads: readRoutesOf(view),
    isolation: isolationJson(view.isolation(), rowsMax),
    holders: holdersJson(view.holders(), rowsMax),
    locks: lockRowsOf(view),
    cache:
      cache === undefined
        ? null
        : {
            hits: cache.hits,
            misses: cache.selects,
            entries: cache.entries,
            bytes: cache.usedSize,
            invalidated: Object.values(cache.forgotten).reduce((total, count) => total + count, 0),
          },
    events: events.map(({ at, node, text, cause, isFailover }) => ({
      at,
      node_id: node ?? null,
      text,
      cause: cause ?? null,
      failover: isFailover ?? false,
    })),
  };
}

const histogramJson = ({ bounds, counts, sum }: Histogram): StatusSummary["requests"] => ({
  bounds,
  counts: [...bounds, 0].map((_, at) => counts[at] ?? 0),
  sum,
});

const poolIdJson = (pool: PoolId) => ({
  database: pool.database,
  user: pool.user,
  node_id: pool.server === undefined ? (pool.node ?? null) : null,
  server: pool.server ?? null,
});

function poolsOf(view: AdminView, now: number): readonly PoolSummary[] {
  const { databases } = view.totals();
  const ownerOf = ({ database, user }: PoolId) => poolKey({ database, user });
  const pinned = Map.groupBy(
    view.pooledClients().filter(({ pinReason }) => pinReason !== undefined),
    ownerOf,
  );
  return poolUsageOf(view, now).map((pool) => ({
    ...poolIdJson(pool),
    size: pool.size,
    in_use: pool.inUse,
    idle: pool.idle,
    pinned: pool.pinned,
    waiting: pool.waiting,
    longest_wait_seconds: pool.longestWaitSeconds,
    waits: pool.waits,
    wait_seconds: pool.waitSeconds,
    timeouts: pool.timeouts,
    query_seconds: (databases.get(pool.database)?.queryMs ?? 0) / 1000,
    pin_reasons: [...new Set(pinned.get(ownerOf(pool))?.flatMap((each) => each.pinReason ?? []))],
  }));
}

const holdersJson = (holders: readonly PoolHolder[], rowsMax: number): StatusSummary["holders"] =>
  withShares(holders)
    .slice(0, rowsMax)
    .map((holder) => ({
      ...poolIdJson(holder),
      state: holder.state,
      seconds: Math.round(holder.seconds),
      share: holder.share,
      pin_reason: holder.pinReason || null,
      only_read: holder.hasOnlyRead ?? false,
      application: holder.application || null,
      pid: holder.pid || null,
      query: holder.query || null,
      query_id: holder.queryId || null,
      redacted: holder.isRedacted ?? false,
    }));

const isolationJson = (
  pools: readonly PoolIsolation[],
  rowsMax: number,
): StatusSummary["isolation"] => ({
  pools: costliestPools(pools).map((pool) => ({
    database: pool.database,
    user: pool.user,
    totals: totalsOf(pool),
    recent_transactions: Math.round(pool.recentTransactions),
    redacted: pool.isRedacted ?? false,
  })),
  causes: costliestCauses(pools)
    .slice(0, rowsMax)
    .map((cause) => ({
      database: cause.database,
      user: cause.user,
      work: cause.work,
      count: cause.count,
      recent: Math.round(cause.recent),
      active_minutes: cause.activeMinutes,
      reason: cause.reason,
      description: isolationReasons[cause.reason].description,
      fix: isolationReasons[cause.reason].fix,
      function: cause.function || null,
      via: cause.via || null,
      query: cause.query || null,
    })),
});

function nodesOf(view: AdminView): readonly NodeSummary[] {
  const { cluster } = view;
  const pooled = cluster.nodes.map(() => ({ all: 0, inUse: 0 }));
  for (const { server, node, inUse, idle } of connectionsOf(view)) {
    const counts = pooled[node];
    if (counts === undefined || server !== undefined) continue;
    counts.all += inUse + idle;
    counts.inUse += inUse;
  }
  return cluster.nodes
    .filter(({ port }) => port !== 0)
    .map((node) => {
      const { counters, fence } = view.node(node.id);
      const { panic, fatal, error, ...statements } = counters;
      const isKnown = Number.isFinite(node.delay);
      return {
        node_id: node.id,
        hostname: node.hostname,
        port: node.port,
        status: node.status,
        available: isAvailable(node),
        role: knownRoleOf(cluster, node),
        weight: node.weight,
        delay: isKnown ? node.delay / (node.delayByTime ? 1_000_000 : 1) : null,
        delay_unit: node.delayByTime ? "seconds" : "bytes",
        replication_state: node.replicationState,
        replication_sync_state: node.replicationSyncState,
        replay_pause: node.replayPause ?? null,
        last_status_change: node.lastStatusChange,
        statements: Object.values(statements).reduce((total, count) => total + count, 0),
        errors: panic + fatal + error,
        connections: pooled[node.id]?.all ?? 0,
        connections_in_use: pooled[node.id]?.inUse ?? 0,
        wal_fence: {
          waits: fence.waits,
          wait_seconds: fence.waitMs / 1000,
          timeouts: fence.timeouts,
        },
      };
    });
}

/** Like Pgpool-II, `roleOf` calls every node a standby until a primary is detected. */
export function knownRoleOf(cluster: ClusterState, node: BackendNode): NodeSummary["role"] {
  const role = roleOf(cluster, node.id);
  const isAssumed =
    role === "standby" && cluster.primary === undefined && node.serverRole !== "standby";
  if (!isAssumed || !isLive(node)) return role;
  return node.id === settledPrimaryOrMain(cluster) && hasWritableNode(cluster) ? "main" : "unknown";
}

function countsOf(view: AdminView, now: number): StatusSummary["clients"] {
  const processes = view.processes();
  const all = [...processes, ...view.pooledClients()];
  const countByStatus = (activity: string) =>
    all.filter(({ status }) => status === activity).length;
  const waiting = waitersOf(view, now);
  const hasSharedPools = view.serverPools().length > 0 || usesTransactionPooling(view.config);
  return {
    places: processes.length,
    connecting: countByStatus("Connecting"),
    active: countByStatus("Execute command"),
    idle: countByStatus("Idle"),
    idle_in_transaction: countByStatus("Idle in transaction"),
    waiting: waiting.reduce((sum, { count }) => sum + count, 0),
    longest_wait_seconds: Math.max(0, ...waiting.map(({ longestMs }) => longestMs)) / 1000,
    shared: hasSharedPools ? view.pooledClients().length : null,
  };
}
