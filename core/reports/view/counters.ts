/**
 * The cumulative counters. A row here is the whole declaration: its storage, its sum over running
 * and exited workers, its metric and its SHOW column follow from it.
 */

export type CounterDeclaration = {
  readonly metric?: {
    readonly name: string;
    readonly help: string;
    /** Converts the count to the unit of the metric. */
    readonly divisor?: number;
  };
  readonly column?: string;
};

export type CounterTable<Name extends string = string> = Readonly<Record<Name, CounterDeclaration>>;
/** For counters that have no SHOW command to which a column could be added. */
type MetricTable = Readonly<Record<string, Pick<CounterDeclaration, "metric">>>;

/** The values of a table's counters. */
export type Counts<Table> = { readonly [Name in keyof Table]: number };

/** Incremented as `meters.process.name++`. */
export const processCounters = {
  loginDelays: {
    metric: {
      name: "pgpool_login_delays_total",
      help: "Logins delayed after failures for the same user and address",
    },
  },
} as const satisfies MetricTable;

/** Incremented as `add(meters.of(database), TRAFFIC.name, 1)`. */
export const databaseCounters = {
  queries: { metric: { name: "pgpool_queries_total", help: "Client queries" } },
  transactions: {
    metric: {
      name: "pgpool_transactions_total",
      help: "Client transactions, including autocommit statements",
    },
  },
  received: {
    metric: { name: "pgpool_received_bytes_total", help: "Bytes received from clients" },
  },
  sent: {
    metric: { name: "pgpool_sent_bytes_total", help: "Bytes received from servers for clients" },
  },
  queryMs: {},
  transactionMs: {},
  waitMs: {},
  /** How often a client acquired a server connection. */
  assignments: {},
} as const satisfies MetricTable;

/** Incremented as `meters.ofPool(id).name++`. The columns are in SHOW pool_server_pools. */
export const poolCounters = {
  /** The waits that have ended, with or without a connection. */
  waits: {
    metric: {
      name: "pgpool_pool_waits_total",
      help: "Waits for a pooled connection, or for a client slot (node: all)",
    },
  },
  waitSeconds: {
    metric: {
      name: "pgpool_pool_wait_seconds_total",
      help: "Time spent waiting for a pooled connection or a client slot",
    },
  },
  timeouts: {
    metric: { name: "pgpool_pool_timeouts_total", help: "Waits that exceeded query_wait_timeout" },
    column: "query_wait_timeouts",
  },
  rejections: {
    metric: {
      name: "pgpool_pool_rejections_total",
      help: "Statements rejected by max_waiting_clients",
    },
    column: "queue_rejections",
  },
  evictions: {
    metric: {
      name: "pgpool_pool_evictions_total",
      help: "Statements canceled in a lock wait on the stall reserve, and repeated later",
    },
  },
} as const satisfies CounterTable;

/** Incremented as `counters.increment(node, "name")`. The columns are in SHOW pool_backend_stats. */
export const nodeCounters = {
  select: { column: "select_cnt" },
  insert: { column: "insert_cnt" },
  update: { column: "update_cnt" },
  delete: { column: "delete_cnt" },
  ddl: { column: "ddl_cnt" },
  other: { column: "other_cnt" },
  panic: { column: "panic_cnt" },
  fatal: { column: "fatal_cnt" },
  error: { column: "error_cnt" },
} as const satisfies CounterTable;

/** Finished waits for a standby to pass the WAL fence. Incremented in `recordFenceWait`. */
export const fenceCounters = {
  waits: {
    metric: {
      name: "pgpool_wal_fence_waits_total",
      help: "Waits of reads for a standby to replay WAL",
    },
  },
  waitMs: {
    metric: {
      name: "pgpool_wal_fence_wait_seconds_total",
      help: "Time spent waiting for a standby to replay WAL",
      divisor: 1000,
    },
  },
  timeouts: {
    metric: {
      name: "pgpool_wal_fence_timeouts_total",
      help: "Waits that exceeded wal_fence_timeout or whose WAL position query failed",
    },
  },
} as const satisfies MetricTable;

export type ProcessCounts = Counts<typeof processCounters>;
export type DatabaseTraffic = Counts<typeof databaseCounters>;
export type PoolCounts = Counts<typeof poolCounters>;
export type NodeCounts = Counts<typeof nodeCounters>;
export type FenceCounts = Counts<typeof fenceCounters>;

export const declarationsOf = <Name extends string>(table: CounterTable<Name>) =>
  Object.entries(table) as [Name, CounterDeclaration][];

/** Computes a number for each counter of the table. */
export function mapCounters<Name extends string>(
  table: CounterTable<Name>,
  numberOf: (name: Name, index: number) => number,
): Record<Name, number> {
  const entries = declarationsOf(table).map(([name], index) => [name, numberOf(name, index)]);
  return Object.fromEntries(entries);
}

export const zeroCounts = <Name extends string>(table: CounterTable<Name>): Record<Name, number> =>
  mapCounters(table, () => 0);

export const sumCounts = <Name extends string>(
  table: CounterTable<Name>,
  parts: readonly Readonly<Record<NoInfer<Name>, number>>[],
): Record<Name, number> =>
  mapCounters(table, (name) => parts.reduce((sum, part) => sum + part[name], 0));

/** The statements of all kinds that a node has received. */
export const statementCountOf = (node: NodeCounts): number =>
  node.select + node.insert + node.update + node.delete + node.ddl + node.other;
