/**
 * Metrics under the names of pgpool2_exporter, which derives them from SHOW commands, so that
 * existing dashboards and alerts keep working.
 */

import { showPoolBackendStats, showPoolHealthCheckStats, showPoolNodes } from "../show/nodes.ts";
import { showPoolCache } from "../show/single_row.ts";
import type { Table } from "../show/table.ts";
import type { AdminView, ProcessView } from "../view/view.ts";
import type { Labels, Metric, Sample } from "./metric.ts";

const NODE = ["hostname", "port", "role"] as const;
const STATUS = "Backend node status (1 for up or waiting, 0 for down or unused)";

type ExportedTable = {
  readonly name: string;
  readonly table: (view: AdminView) => Table;
  readonly labels: readonly string[];
  /** By column. */
  readonly helps: { readonly [column: string]: string };
};

const counts = (things: string): string => `${things} since the start`;

const exportedTables: readonly ExportedTable[] = [
  {
    name: "pool_nodes",
    table: showPoolNodes,
    labels: NODE,
    helps: {
      status: STATUS,
      select_cnt: counts("SELECT statements sent to the node"),
      replication_delay: "Replication delay in bytes, or seconds with delay_threshold_by_time",
    },
  },
  {
    name: "pool_backend_stats",
    table: showPoolBackendStats,
    labels: NODE,
    helps: {
      status: STATUS,
      select_cnt: counts("SELECT statements sent to the node"),
      insert_cnt: counts("INSERT statements sent to the node"),
      update_cnt: counts("UPDATE statements sent to the node"),
      delete_cnt: counts("DELETE statements sent to the node"),
      ddl_cnt: counts("DDL statements sent to the node"),
      other_cnt: counts("Other statements sent to the node"),
      panic_cnt: counts("PANIC messages from the node"),
      fatal_cnt: counts("FATAL messages from the node"),
      error_cnt: counts("ERROR messages from the node"),
    },
  },
  {
    name: "pool_health_check_stats",
    table: showPoolHealthCheckStats,
    labels: NODE,
    helps: {
      status: STATUS,
      total_count: "Health checks",
      success_count: "Health checks that succeeded",
      fail_count: "Health checks that failed",
      skip_count: "Health checks that were skipped",
      retry_count: "Health check retries",
      average_retry_count: "Average retries per health check",
      max_retry_count: "Maximum retries per health check",
      max_duration: "Longest health check in milliseconds",
      min_duration: "Shortest health check in milliseconds",
      average_duration: "Average health check in milliseconds",
    },
  },
  {
    name: "pool_cache",
    table: showPoolCache,
    labels: [],
    helps: {
      num_cache_hits: "Query cache hits",
      num_selects: "Query cache misses",
      cache_hit_ratio: "Query cache hit ratio",
      num_hash_entries: "Hash table capacity",
      used_hash_entries: "Hash table entries in use",
      num_cache_entries: "Results in the query cache",
      used_cache_entries_size: "Bytes of results in the query cache",
      free_cache_entries_size: "Bytes free in the query cache",
      fragment_cache_entries_size: "Bytes lost to fragmentation",
    },
  },
];

export function exporterMetrics(view: AdminView): readonly Metric[] {
  return [
    { name: "pgpool2_up", help: "Always 1", type: "untyped", samples: [{ labels: {}, value: 1 }] },
    ...exportedTables.flatMap((each) => metricsOfTable(each, each.table(view))),
    ...frontendMetrics(view),
    ...backendMetrics(view),
  ];
}

function metricsOfTable(
  { name, labels, helps }: ExportedTable,
  { columns, rows }: Table,
): Metric[] {
  const labelIndexes = labels.map((label) => [label, columns.indexOf(label)] as const);
  const labelsOf = (row: Table["rows"][number]): Labels =>
    Object.fromEntries(labelIndexes.map(([label, at]) => [label, row[at] ?? ""]));
  const all = rows.map((row) => ({ row, labels: labelsOf(row) }));
  return Object.entries(helps).map(([column, help]) => {
    const at = columns.indexOf(column);
    const samples = all.map((each): Sample => {
      const text = each.row[at];
      return { labels: each.labels, value: column === "status" ? isUp(text) : numberOf(text) };
    });
    return untyped(`${name}_${column}`, help, samples);
  });
}

const isUp = (status: string | undefined): number =>
  Number(["up", "waiting"].includes(status ?? ""));
const numberOf = (text: string | undefined): number =>
  text === undefined ? Number.NaN : Number(text);

const untyped = (name: string, help: string, samples: readonly Sample[]): Metric => ({
  name: `pgpool2_${name}`,
  help,
  type: "untyped",
  samples,
});

const single = (value: number): readonly Sample[] => [{ labels: {}, value }];

function frontendMetrics(view: AdminView): readonly Metric[] {
  const processes = view.processes();
  let used = 0;
  let latest: Pick<Sample, "labels"> & { value: number } = { labels: {}, value: 0 };
  let name: string | undefined;
  let lastDatabase: string | undefined;
  const found = new Map<string, typeof latest>();
  for (const { pools } of processes) {
    for (const pool of pools) {
      if (pool?.connected !== true) continue;
      const { user: username, database } = pool;
      used++;
      // Most connections have the same user and database as the one before.
      if (username !== name || database !== lastDatabase) {
        [name, lastDatabase] = [username, database];
        const key = `${username}\0${database}`;
        latest = found.get(key) ?? { labels: { username, database }, value: 0 };
        found.set(key, latest);
      }
      latest.value++;
      break;
    }
  }
  return [
    untyped("frontend_used", "Clients by user and database", [...found.values()]),
    untyped("frontend_total", "Client slots", single(processes.length)),
    untyped(
      "frontend_used_ratio",
      "Fraction of client slots in use",
      single(used / processes.length),
    ),
  ];
}

/**
 * Per-slot metrics are omitted above this many used slots. Their cardinality and churn would
 * dominate the cost, both here and in Prometheus.
 */
const PER_SLOT_METRICS_MAX = 200;

/** Server connection usage. Capacity is `max_pool` per client slot and node. */
function backendMetrics(view: AdminView): readonly Metric[] {
  const nodes = view.cluster.nodes.length;
  const perProcess = view.config.max_pool * nodes;
  const processes = view.processes();
  const busy = processes.filter(({ pools }) => pools.some((pool) => pool !== undefined));
  let used = 0;
  for (const { pools } of busy) for (const pool of pools) if (pool !== undefined) used += nodes;
  const total = perProcess * processes.length;
  const listed = busy.length > PER_SLOT_METRICS_MAX ? [] : busy;
  const slotRatios = listed.map(({ pid, pools }) => {
    const count = pools.filter((pool) => pool !== undefined).length * nodes;
    return { labels: { pool_pid: pid }, value: count / perProcess };
  });
  return [
    untyped(
      "backend_by_process_used",
      "Server connections per client slot",
      listed.flatMap(slotSamples(nodes)),
    ),
    untyped(
      "backend_by_process_total",
      "Maximum server connections per client slot",
      slotRatios.map(({ labels }) => ({ labels, value: perProcess })),
    ),
    untyped(
      "backend_by_process_used_ratio",
      "Fraction of server connection capacity in use",
      slotRatios,
    ),
    untyped("backend_total", "Maximum server connections", single(total)),
    untyped("backend_used", "Open server connections", single(used)),
    untyped(
      "backend_used_ratio",
      "Fraction of server connection capacity in use",
      single(used / total),
    ),
  ];
}

/** One sample per connection of a client slot. */
const slotSamples =
  (nodes: number) =>
  ({ pid, pools }: ProcessView): readonly Sample[] =>
    pools.flatMap((pool, poolId) => {
      if (pool === undefined) return [];
      const { user: username, database } = pool;
      return Array.from({ length: nodes }, (_, node) => {
        const labels = { pool_pid: pid, pool_id: poolId, backend_id: node, username, database };
        return { labels, value: 1 };
      });
    });
