/** Builds the dashboard's overview and session list, as defined in schema.ts. */

import {
  type Client,
  clientsOf,
  connectionsOf,
  WAITING_FOR_SERVER,
  waitersOf,
} from "../../core/admin/clients.ts";
import {
  costliestCauses,
  costliestPools,
  type PoolIsolation,
  totalsOf,
} from "../../core/admin/isolation_counts.ts";
import { isolationReasons } from "../../core/admin/isolation_reasons.ts";
import { withShares } from "../../core/admin/pool_holders.ts";
import { type PoolUsage, pinsOf, poolUsageOf } from "../../core/admin/pool_usage.ts";
import { readRoutesOf } from "../../core/admin/read_routes.ts";
import { lockRowsOf } from "../../core/admin/show_locks.ts";
import type {
  AdminView,
  DatabaseTraffic,
  Histogram,
  PoolHolder,
  PoolId,
} from "../../core/admin/view.ts";
import { roleOf } from "../../core/base/state.ts";
import { truncateBytes } from "../../core/base/truncate.ts";
import { productVersion } from "../../core/base/version.ts";
import { isAvailable } from "../../core/cluster/health/readiness.ts";
import { redactPasswords } from "../../core/log/redact.ts";
import { decodeWatchdogInfo } from "../../core/pcp/watchdog_info.ts";
import type { PcpServices } from "../services.ts";
import type { Overview, OverviewNode, OverviewPool, SessionRow, Sessions } from "./schema.ts";

export async function overviewOf(services: PcpServices, now: number): Promise<Overview> {
  await services.refresh();
  const current = services.view();
  const processes = current.processes();
  const pooled = current.pooledClients();
  const view = { ...current, processes: () => processes, pooledClients: () => pooled };
  const { cluster, gate } = view;
  const times = view.times();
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
    paused: gate.isPaused(undefined) ? ["*"] : gate.named.filter((name) => gate.isPaused(name)),
    nodes: nodesOf(view),
    clients: countsOf(view, now),
    queries: sum("queries"),
    transactions: sum("transactions"),
    received_bytes: sum("received"),
    sent_bytes: sum("sent"),
    requests: histogramJson(times.requests),
    own: histogramJson(times.overhead),
    waits: histogramJson(times.waits),
    pools: poolUsageOf(view, now).map(poolJson),
    pins: pinsOf(view),
    reads: readRoutesOf(view),
    isolation: isolationJson(view.isolation()),
    holders: holdersJson(view.holders()),
    locks: lockRowsOf(view),
    cache:
      cache === undefined
        ? null
        : {
            hits: cache.hits,
            misses: cache.selects,
            entries: cache.entries,
            bytes: cache.usedSize,
          },
    watchdog: view.config.use_watchdog ? await watchdogOf(services) : null,
    events: services.events().map(({ at, node, text, cause, isFailover }) => ({
      at,
      node_id: node ?? null,
      text,
      cause: cause ?? null,
      failover: isFailover ?? false,
    })),
  };
}

const histogramJson = ({ bounds, counts, sum }: Histogram): Overview["requests"] => ({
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

const poolJson = (pool: PoolUsage): OverviewPool => ({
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
});

const HOLDERS_MAX = 50;

const holdersJson = (holders: readonly PoolHolder[]): Overview["holders"] =>
  withShares(holders)
    .slice(0, HOLDERS_MAX)
    .map((holder) => ({
      ...poolIdJson(holder),
      state: holder.state,
      seconds: Math.round(holder.seconds),
      share: holder.share,
      pin_reason: holder.pinReason || null,
      application: holder.application || null,
      pid: holder.pid || null,
      query: holder.query || null,
      query_id: holder.queryId || null,
    }));

const CAUSES_MAX = 50;

const isolationJson = (pools: readonly PoolIsolation[]): Overview["isolation"] => ({
  pools: costliestPools(pools).map((pool) => {
    return { database: pool.database, user: pool.user, totals: totalsOf(pool) };
  }),
  causes: costliestCauses(pools)
    .slice(0, CAUSES_MAX)
    .map((cause) => ({
      database: cause.database,
      user: cause.user,
      work: cause.work,
      count: cause.count,
      recent: Math.round(cause.recent),
      reason: cause.reason,
      description: isolationReasons[cause.reason].description,
      fix: isolationReasons[cause.reason].fix,
      function: cause.function || null,
      via: cause.via || null,
      query: cause.query || null,
    })),
});

function nodesOf(view: AdminView): readonly OverviewNode[] {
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
        role: roleOf(cluster, node.id),
        weight: node.weight,
        delay: isKnown ? node.delay / (node.delayByTime ? 1_000_000 : 1) : null,
        delay_unit: node.delayByTime ? "seconds" : "bytes",
        replication_state: node.replicationState,
        replication_sync_state: node.replicationSyncState,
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

function countsOf(view: AdminView, now: number): Overview["clients"] {
  const processes = view.processes();
  const all = [...processes, ...view.pooledClients()];
  const countByStatus = (activity: string) =>
    all.filter(({ status }) => status === activity).length;
  const waiting = waitersOf(view, now);
  return {
    places: processes.length,
    connecting: countByStatus("Connecting"),
    active: countByStatus("Execute command"),
    idle: countByStatus("Idle"),
    idle_in_transaction: countByStatus("Idle in transaction"),
    waiting: waiting.reduce((sum, { count }) => sum + count, 0),
    longest_wait_seconds: Math.max(0, ...waiting.map(({ longestMs }) => longestMs)) / 1000,
  };
}

async function watchdogOf(services: PcpServices): Promise<Overview["watchdog"]> {
  const info = decodeWatchdogInfo(await services.watchdogInfo(-1));
  return {
    quorum: info.quorumStatus >= 0,
    virtual_address: info.nodes[0]?.delegateIp ?? "",
    members: info.nodes.map(({ nodeName, hostName, pgpoolPort, stateName }) => {
      return { name: nodeName, hostname: hostName, port: pgpoolPort, state: stateName };
    }),
  };
}

/** Statements are truncated to this many bytes. */
const STATEMENT_SIZE_MAX = 500;
/** The order of sessions by activity. Holders of connections precede their many waiters. */
const RANKS = ["Execute command", "Idle in transaction", WAITING_FOR_SERVER, "Connecting", "Idle"];

export function sessionsOf(
  view: AdminView,
  { search, limit }: { readonly search: string; readonly limit: number },
): Sessions {
  const wanted = search.toLowerCase();
  const matches = (text: string): boolean => text.toLowerCase().includes(wanted);
  const matchesClient = (client: Client): boolean => {
    const { pid, database, user, applicationName, host, status, statements } = client;
    const reason = client.pinReason ?? client.shareReason ?? "";
    const texts = [String(pid), database, user, applicationName, host, status, reason];
    // Redaction is slow, so apply it only to statements that match.
    return (
      texts.some(matches) ||
      statements.some(({ text }) => matches(text) && matches(redactPasswords(text)))
    );
  };
  const all = clientsOf(view);
  const found = wanted === "" ? [...all] : all.filter(matchesClient);
  const rank = ({ status }: Client) => RANKS.indexOf(status);
  const pinned = ({ pinReason }: Client) => Number(pinReason !== undefined);
  // Pinned clients come first, or the clients that wait for them could fill the list.
  found.sort(
    (a, b) => pinned(b) - pinned(a) || rank(a) - rank(b) || a.lastActivityAt - b.lastActivityAt,
  );
  return { total: found.length, sessions: found.slice(0, limit).map(rowOf) };
}

const rowOf = (client: Client): SessionRow => ({
  client: client.pid,
  database: client.database,
  user: client.user,
  application: client.applicationName,
  address: client.host,
  state: client.status,
  since: client.connectedAt,
  heard_at: client.lastActivityAt,
  server: client.server ?? null,
  connections: client.servers.map(({ node, pid }) => ({ node_id: node, pid })),
  held_since: client.heldSince ?? null,
  pin_reason: client.pinReason ?? null,
  share_reason: client.shareReason ?? null,
  statements: client.statements.map(({ node, text }) => {
    return { node_id: node, text: truncateBytes(redactPasswords(text), STATEMENT_SIZE_MAX) };
  }),
});
