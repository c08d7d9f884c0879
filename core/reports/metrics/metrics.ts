/** Builds Prometheus metrics from an `AdminView`. */

import { isLive, roleOf } from "../../base/state.ts";
import { productVersion } from "../../base/version.ts";
import type { Validity } from "../../config/certificate_expiry.ts";
import { isAvailable } from "../../failover/health/readiness.ts";
import { withoutSources } from "../isolation/counts.ts";
import { connectionsOf, WAITING_FOR_SERVER, waitersOf } from "../view/clients.ts";
import {
  type CounterTable,
  databaseCounters,
  declarationsOf,
  fenceCounters,
  nodeCounters,
  poolCounters,
  processCounters,
} from "../view/counters.ts";
import type { ClusterChanges } from "../view/events.ts";
import { pinsOf, poolUsageOf } from "../view/pool_usage.ts";
import { routeReasons } from "../view/route_reasons.ts";
import type { AdminView, Histogram, PoolId } from "../view/view.ts";
import { exporterMetrics } from "./exporter.ts";
import type { Labels, Metric, Sample } from "./metric.ts";
import { type WatchdogMetricsInfo, watchdogMetrics } from "./watchdog.ts";

export type ProcessInfo = {
  /** Milliseconds since the epoch. */
  readonly now: number;
  readonly cpuSeconds: number;
  readonly residentBytes: number;
  /** The certificates in use, in file order. */
  readonly certificates: readonly Pick<Validity, "parameter" | "file" | "to">[];
  readonly changes: ClusterChanges;
  readonly blockedStatements: number;
  /** Undefined without a watchdog. */
  readonly watchdog?: WatchdogMetricsInfo | undefined;
};

export function metricsOf(view: AdminView, info: ProcessInfo): readonly Metric[] {
  const processes = view.processes();
  const pooled = view.pooledClients();
  const snapshot = { ...view, processes: () => processes, pooledClients: () => pooled };
  return [
    ...exporterMetrics(snapshot),
    ...clientMetrics(snapshot, info.now),
    gauge(
      "pgpool_blocked_statements",
      "Statements blocked by an administrator",
      one(info.blockedStatements),
    ),
    ...timeMetrics(snapshot),
    connectionMetric(snapshot),
    ...poolMetrics(snapshot, info.now),
    isolationMetric(snapshot),
    ...nodeMetrics(snapshot),
    ...fenceMetrics(snapshot),
    ...cacheMetrics(snapshot),
    ...(info.watchdog === undefined ? [] : watchdogMetrics(info.watchdog)),
    ...processMetrics(snapshot, info),
  ].filter(({ samples }) => samples.length > 0);
}

const one = (value: number, labels: Labels = {}): readonly Sample[] => [{ labels, value }];

const counter = (name: string, help: string, samples: readonly Sample[]): Metric => ({
  name,
  help,
  type: "counter",
  samples,
});

const gauge = (name: string, help: string, samples: readonly Sample[]): Metric => ({
  name,
  help,
  type: "gauge",
  samples,
});

/** The metrics that the counters of `table` declare, with a sample for each row. */
function counterMetrics<Name extends string>(
  table: CounterTable<Name>,
  rows: readonly (readonly [Labels, Readonly<Record<NoInfer<Name>, number>>])[],
): readonly Metric[] {
  return declarationsOf(table).flatMap(([key, { metric }]) => {
    if (metric === undefined) return [];
    const { name, help, divisor = 1 } = metric;
    const samples = rows.map(([labels, counts]) => ({ labels, value: counts[key] / divisor }));
    return counter(name, help, samples);
  });
}

const STATES: { readonly [activity: string]: string } = {
  Connecting: "connecting",
  "Execute command": "active",
  Idle: "idle",
  "Idle in transaction": "idle_in_transaction",
  [WAITING_FOR_SERVER]: "waiting",
};

function clientMetrics(view: AdminView, now: number): readonly Metric[] {
  const counts = new Map(Object.values(STATES).map((state) => [state, 0]));
  const pooled = view.pooledClients();
  for (const all of [view.processes(), pooled]) {
    for (const { status } of all) {
      const state = STATES[status];
      if (state !== undefined) counts.set(state, (counts.get(state) ?? 0) + 1);
    }
  }
  const waiting = waitersOf(view, now);
  const longest = Math.max(0, ...waiting.map(({ longestMs }) => longestMs));
  const delays = view.loginDelays();
  const totals = view.totals();
  const loginFailures = [...totals.loginFailures].map(([sqlstate, value]): Sample => {
    return { labels: { cause: CAUSES[sqlstate] ?? "other", sqlstate }, value };
  });
  return [
    gauge(
      "pgpool_clients",
      "Clients by state",
      [...counts].map(([state, value]) => ({ labels: { state }, value })),
    ),
    gauge("pgpool_client_places", "Client slots (num_init_children)", [
      { labels: {}, value: view.processes().length },
    ]),
    gauge(
      "pgpool_clients_waiting",
      "Clients waiting for a slot, a pooled connection, a primary, a login or RESUME",
      one(waiting.reduce((sum, { count }) => sum + count, 0)),
    ),
    gauge(
      "pgpool_clients_waiting_longest_seconds",
      "Longest current client wait",
      one(longest / 1000),
    ),
    counter("pgpool_login_failures_total", "Failed logins by cause", loginFailures),
    ...counterMetrics(processCounters, [[{}, totals.process]]),
    gauge("pgpool_logins_delayed", "Logins currently delayed", one(delays.waitingCount)),
  ];
}

/** Login failure causes by SQLSTATE. */
const CAUSES: { readonly [sqlstate: string]: string } = {
  "08006": "server_unreachable",
  "08P01": "protocol_violation",
  "28000": "not_allowed",
  "28P01": "wrong_password",
  "3D000": "unknown_database",
  "42501": "not_allowed",
  "53300": "too_many_clients",
  "57P01": "shutting_down",
  "57P03": "not_accepting",
  XX000: "internal_error",
};

function timeMetrics(view: AdminView): readonly Metric[] {
  const { requests, overhead, waits, databases } = view.totals();
  return [
    histogram("pgpool_request_seconds", "Request latency", requests),
    histogram("pgpool_request_own_seconds", "Request processing time in pgpool", overhead),
    histogram(
      "pgpool_client_wait_seconds",
      "Time spent waiting for a client slot or a pooled connection",
      waits,
    ),
    ...counterMetrics(
      databaseCounters,
      [...databases].map(([database, traffic]) => [{ database }, traffic]),
    ),
  ];
}

function histogram(name: string, help: string, { bounds, counts, sum }: Histogram): Metric {
  let count = 0;
  const buckets = [...bounds, Number.POSITIVE_INFINITY].map((bound, at): Sample => {
    count += counts[at] ?? 0;
    const le = bound === Number.POSITIVE_INFINITY ? "+Inf" : bound;
    return { labels: { le }, value: count, suffix: "_bucket" };
  });
  const sums: readonly Sample[] = [
    { labels: {}, value: sum, suffix: "_sum" },
    { labels: {}, value: count, suffix: "_count" },
  ];
  return { name, help, type: "histogram", samples: [...buckets, ...sums] };
}

/** Connections to servers by database, user, node and state. */
function connectionMetric(view: AdminView): Metric {
  const samples = connectionsOf(view).flatMap(({ database, user, server, node, inUse, idle }) =>
    [
      { labels: { database, user, node: server ?? node, state: "in_use" }, value: inUse },
      { labels: { database, user, node: server ?? node, state: "idle" }, value: idle },
    ].filter(({ value }) => value > 0),
  );
  return gauge("pgpool_server_connections", "Connections to servers", samples);
}

function poolMetrics(view: AdminView, now: number): readonly Metric[] {
  const labelsOf = ({ database, user, server, node }: PoolId): Labels => ({
    database,
    user,
    node: server ?? node ?? "all",
  });
  // A client that waits for a slot is not authenticated, so its names must not become labels.
  const shared = poolUsageOf(view, now).filter(({ node }) => node !== undefined);
  const byPool = (key: "size" | "pinned" | "waiting"): readonly Sample[] =>
    shared.map((pool) => ({ labels: labelsOf(pool), value: pool[key] }));
  return [
    gauge("pgpool_pool_size", "Pool size, without the reserve", byPool("size")),
    gauge("pgpool_pool_pinned_connections", "Connections held by pinned clients", byPool("pinned")),
    gauge(
      "pgpool_pool_waiting_clients",
      "Clients waiting for a pooled connection",
      byPool("waiting"),
    ),
    ...counterMetrics(
      poolCounters,
      [...view.totals().pools.values()].map((pool) => [labelsOf(pool), pool]),
    ),
    gauge(
      "pgpool_clients_pinned",
      "Pinned clients by reason",
      pinsOf(view).map(({ reason, clients }) => ({ labels: { reason }, value: clients })),
    ),
  ];
}

function isolationMetric(view: AdminView): Metric {
  const samples = view.isolation().flatMap((pool) => {
    const { database, user, counts } = withoutSources(pool);
    return counts.map(({ work, reason, count }): Sample => {
      return { labels: { database, user, work, reason }, value: count };
    });
  });
  const help = "Inspections, probes, resets, plan discards and repeated Parses";
  return counter("pgpool_isolation_work_total", help, samples);
}

function nodeMetrics(view: AdminView): readonly Metric[] {
  const { cluster } = view;
  const nodes = cluster.nodes.filter(({ port }) => port !== 0);
  const byReason = (what: "reasons" | "waits", unit: number): readonly Sample[] =>
    nodes.flatMap(({ id }) => {
      const values = view.node(id)[what];
      return routeReasons.flatMap((reason, index): readonly Sample[] => {
        const value = (values[index] ?? 0) / unit;
        return value === 0 ? [] : [{ labels: { node: id, reason }, value }];
      });
    });
  const delays = (byTime: boolean, unit: number): readonly Sample[] =>
    nodes
      .filter(({ delay, delayByTime }) => delayByTime === byTime && Number.isFinite(delay))
      .map(({ id, delay }) => ({ labels: { node: id }, value: delay / unit }));
  return [
    gauge(
      "pgpool_node_up",
      "Whether pgpool uses the server",
      nodes.map((node) => {
        const { id, hostname, port } = node;
        const labels = { node: id, hostname, port, role: roleOf(cluster, id) };
        return { labels, value: Number(isLive(node)) };
      }),
    ),
    gauge(
      "pgpool_node_available",
      "Whether the server is attached and responds",
      nodes.map((node) => ({ labels: { node: node.id }, value: Number(isAvailable(node)) })),
    ),
    gauge(
      "pgpool_node_wal_stalled",
      "Whether the primary's WAL writes hang (failover_method = promote)",
      nodes.map(({ id, isWalHung = false }) => ({
        labels: { node: id },
        value: Number(isWalHung),
      })),
    ),
    gauge(
      "pgpool_node_replay_paused",
      "Whether the standby's WAL replay is paused",
      nodes.map(({ id, replayPause }) => ({
        labels: { node: id },
        value: Number(replayPause !== undefined),
      })),
    ),
    ...counterMetrics(
      nodeCounters,
      nodes.map(({ id }) => [{ node: id }, view.node(id).counters]),
    ),
    counter(
      "pgpool_routed_statements_total",
      "Statements by server and reason",
      byReason("reasons", 1),
    ),
    counter(
      "pgpool_routed_statements_waited_seconds_total",
      "Time statements waited for internal queries before routing",
      byReason("waits", 1000),
    ),
    gauge("pgpool_replication_delay_bytes", "Replication delay", delays(false, 1)),
    gauge("pgpool_replication_delay_seconds", "Replication delay", delays(true, 1_000_000)),
  ];
}

function fenceMetrics(view: AdminView): readonly Metric[] {
  const rows = view.cluster.nodes.map(({ id }) => [{ node: id }, view.node(id).fence] as const);
  return counterMetrics(
    fenceCounters,
    rows.filter(([, { waits }]) => waits > 0),
  );
}

function cacheMetrics(view: AdminView): readonly Metric[] {
  const cache = view.cache();
  if (cache === undefined) return [];
  const dropped: readonly (readonly [string, number])[] = [
    ["evicted", cache.evicted],
    ["expired", cache.expired],
    ...Object.entries(cache.forgotten),
  ];
  return [
    counter("pgpool_cache_hits_total", "Query cache hits", one(cache.hits)),
    counter("pgpool_cache_misses_total", "Query cache misses", one(cache.selects)),
    gauge("pgpool_cache_entries", "Results in the query cache", one(cache.entries)),
    gauge("pgpool_cache_used_bytes", "Size of cached results", one(cache.usedSize)),
    counter(
      "pgpool_cache_dropped_total",
      "Results removed from the query cache, by cause",
      dropped.map(([cause, value]) => ({ labels: { cause }, value })),
    ),
  ];
}

function processMetrics(view: AdminView, info: ProcessInfo): readonly Metric[] {
  const leaf = info.certificates.find(({ parameter }) => parameter === "ssl_cert");
  return [
    counter(
      "pgpool_node_losses_total",
      "Node detachments and failures",
      one(info.changes.lostNodes),
    ),
    counter("pgpool_primary_changes_total", "Changes of the primary", one(info.changes.primaries)),
    gauge(
      "pgpool_tls_certificate_expiry_timestamp_seconds",
      "Expiry of pgpool's TLS certificate, in seconds since the epoch",
      leaf === undefined ? [] : one(leaf.to / 1000),
    ),
    gauge(
      "pgpool_certificate_expiry_timestamp_seconds",
      "Earliest expiry in each certificate or CA file for clients and servers, in seconds since the epoch",
      [...Map.groupBy(info.certificates, ({ file }) => file)].map(([file, all]) => ({
        labels: { file },
        value: Math.min(...all.map(({ to }) => to)) / 1000,
      })),
    ),
    gauge("pgpool_build_info", "Release of pgpool; always 1", one(1, { version: productVersion })),
    gauge("pgpool_sql_port", "Port for SQL clients", one(view.config.port)),
    gauge(
      "pgpool_info",
      "Compatible Pgpool-II version; always 1",
      one(1, { version: view.version }),
    ),
    gauge(
      "process_start_time_seconds",
      "Start time, in seconds since the epoch",
      one(view.startedAt / 1000),
    ),
    counter(
      "process_cpu_seconds_total",
      "CPU time, including workers",
      one(info.cpuSeconds + (view.workers?.cpuSeconds ?? 0)),
    ),
    gauge(
      "process_resident_memory_bytes",
      "Resident memory, including workers",
      one(info.residentBytes + (view.workers?.residentBytes ?? 0)),
    ),
  ];
}
