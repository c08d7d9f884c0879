/**
 * Data for `pgpool pcp status`. Nodes, sessions and pooled connections come from requests that
 * Pgpool-II also supports; recent events and the rest come from a pgpool-specific request.
 */

import { z } from "zod";
import { type NodeRecord, type ProcessRecord, roleNames, statusName } from "./records.ts";

export type Overview = Omit<StatusDetails, "causes"> & {
  /** Undefined for Pgpool-II. */
  readonly server:
    | { readonly version: string; readonly startedAt: number; readonly mode: string }
    | undefined;
  readonly nodes: readonly OverviewNode[];
  readonly sessions: {
    /** Client slots (num_init_children). */
    readonly places: number;
    readonly busy: number;
    /** The number of clients by their activity, such as `Idle in transaction`. */
    readonly byActivity: readonly { readonly activity: string; readonly count: number }[];
    readonly byOwner: readonly {
      readonly database: string;
      readonly user: string;
      readonly count: number;
    }[];
  };
  /** The sets of server connections in the pool. */
  readonly pool: { readonly places: number; readonly used: number; readonly inUse: number };
  /**
   * Undefined without transaction pooling. These connections count in `nodes`, but not in
   * `sessions` or `pool`.
   */
  readonly shared?: OverviewShared | undefined;
  /** Undefined when the query cache is off, and for Pgpool-II. */
  readonly cache: OverviewCache | undefined;
  /** The oldest first; empty for Pgpool-II. */
  readonly events: readonly OverviewEvent[];
};

export type OverviewNode = {
  readonly id: number;
  readonly hostname: string;
  readonly port: number;
  readonly status: string;
  readonly pgStatus: string;
  readonly role: string;
  readonly pgRole: string;
  readonly weight: number;
  /** Bytes, or microseconds when `delayByTime`. */
  readonly delay: number;
  readonly delayByTime: boolean;
  readonly replicationState: string;
  readonly replicationSyncState: string;
  /** Seconds since the epoch. */
  readonly lastStatusChange: number;
  readonly pooledConnections: number;
  readonly connectionsInUse: number;
};

/** Sent in an event's node field to tag the cache statistics. */
export const CACHE_TAG = "cache";
/** Likewise for the transaction pool statistics. */
export const SHARED_TAG = "shared";

const count = z.number().catch(0);

const sharedStats = z.object({
  clients: count,
  waiting: count,
  /** By node id. */
  nodes: z.array(z.object({ inUse: count, idle: count })).catch([]),
});

export type OverviewShared = Readonly<z.infer<typeof sharedStats>>;

/**
 * Query cache statistics. Values that another release omits default to 0. All but `entries` and
 * `bytes` are counters since startup. `forgotten` counts invalidations by cause.
 */
const cacheStatistics = z
  .object({
    ...{ hits: count, selects: count, entries: count, usedSize: count },
    ...{ evicted: count, expired: count, forgotten: z.record(z.string(), count).catch({}) },
  })
  .transform(({ hits, selects: misses, entries, usedSize: bytes, ...rest }) => {
    return { hits, misses, entries, bytes, ...rest };
  });

export type OverviewCache = Readonly<z.infer<typeof cacheStatistics>>;

const listOf = <T extends z.ZodType>(item: T) => z.array(item).readonly().catch([]);

/** See `PoolUsage`, `PinCount` and `ReadRoutes`. Empty for Pgpool-II and older releases. */
const statusDetails = z.object({
  pools: listOf(
    z.object({
      ...{ database: z.string(), user: z.string() },
      ...{ node: z.number().optional(), server: z.string().optional() },
      ...{ size: count, inUse: count, idle: count, pinned: count, waiting: count },
      ...{ longestWaitSeconds: count, waits: count, waitSeconds: count, timeouts: count },
    }),
  ),
  pins: listOf(z.object({ reason: z.string(), clients: count })),
  reads: z
    .object({
      standby: count,
      primary: count,
      reasons: listOf(z.object({ reason: z.string(), count, text: z.string() })),
    })
    .optional(),
  /** One for each event. */
  causes: listOf(z.string().nullable()),
});

export type StatusDetails = Readonly<z.infer<typeof statusDetails>>;

/** `at` is in seconds since the epoch. */
type OverviewEvent = {
  readonly at: number;
  readonly node: number | undefined;
  readonly text: string;
  readonly cause?: string | undefined;
};

/** `own` is the response to the pgpool-specific status request; undefined for Pgpool-II. */
export function overviewOf(
  nodes: readonly NodeRecord[],
  processes: readonly ProcessRecord[],
  own: readonly string[] | undefined,
): Overview {
  const places = new Set(processes.map((row) => row.get("pool_pid")));
  const sets = new Map(processes.map((row) => [setOf(row), row]));
  const used = [...sets.values()].filter(isUsed);
  const [version = "", startedAt = "", mode = "", ...events] = own ?? [];
  const shared = sharedStats.optional().parse(taggedJson(events, SHARED_TAG));
  const details = events.length % 3 === 1 ? events.pop() : undefined;
  const { pools, pins, reads, causes } = statusDetails.parse(JSON.parse(details ?? "{}"));
  return {
    server: own && { version, startedAt: Number(startedAt), mode },
    nodes: nodes.map((node, id) => overviewNode(node, id, processes, shared?.nodes[id])),
    sessions: { places: places.size, ...sessionsOf(processes) },
    pool: { places: sets.size, used: used.length, inUse: used.filter(isConnected).length },
    shared,
    cache: cacheStatistics.optional().parse(taggedJson(events, CACHE_TAG)),
    events: eventsOf(events).map((event, at) => ({ ...event, cause: causes[at] ?? undefined })),
    // --json prints undefined keys as null, and omits missing ones.
    pools: pools.map((pool) => ({ ...pool, node: pool.node, server: pool.server })),
    pins,
    reads,
  };
}

/** The key shared by the per-node records of one connection set. */
const setOf = (row: ProcessRecord): string => `${row.get("pool_pid")} ${row.get("pool_id")}`;
const isUsed = (row: ProcessRecord): boolean => row.get("database") !== "";
const isConnected = (row: ProcessRecord): boolean => row.get("pool_connected") === "1";

function overviewNode(
  node: NodeRecord,
  id: number,
  processes: readonly ProcessRecord[],
  shared = { inUse: 0, idle: 0 },
): OverviewNode {
  const own = processes.filter(
    (row) =>
      isUsed(row) && row.get("backend_id") === String(id) && row.get("pool_backendpid") !== "0",
  );
  const { hostname, port, weight, delay, delayByTime, lastStatusChange } = node;
  return {
    id,
    hostname,
    port,
    status: statusName(node),
    pgStatus: node.pgStatus ?? "unknown",
    role: roleNames[node.role] ?? "unknown",
    pgRole: node.pgRole ?? "unknown",
    weight,
    delay,
    delayByTime,
    replicationState: node.replicationState ?? "",
    replicationSyncState: node.replicationSyncState ?? "",
    lastStatusChange,
    pooledConnections: own.length + shared.inUse + shared.idle,
    connectionsInUse: own.filter(isConnected).length + shared.inUse,
  };
}

function sessionsOf(processes: readonly ProcessRecord[]) {
  const byPid = new Map<string, ProcessRecord>();
  for (const row of processes) {
    const pid = row.get("pool_pid") ?? "";
    const status = row.get("status");
    const busy = status === undefined ? isConnected(row) : status !== "Wait for connection";
    // The set that is in use has the user and database of the session.
    if (busy && (!byPid.has(pid) || isConnected(row))) byPid.set(pid, row);
  }
  const rows = [...byPid.values()];
  const activities = rows.map((row) => row.get("status") ?? "connected");
  const owners = rows
    .filter(isConnected)
    .map((row) => JSON.stringify([row.get("database"), row.get("username")]));
  return {
    busy: rows.length,
    byActivity: [...countEach(activities)].map(([activity, count]) => ({ activity, count })),
    byOwner: [...countEach(owners)]
      .map(([key, count]) => {
        const [database = "", user = ""] = JSON.parse(key) as string[];
        return { database, user, count };
      })
      .sort((a, b) => b.count - a.count),
  };
}

function countEach(values: readonly string[]): ReadonlyMap<string, number> {
  const counts = new Map<string, number>();
  for (const value of values) counts.set(value, (counts.get(value) ?? 0) + 1);
  return counts;
}

function taggedJson(texts: readonly string[], tag: string): unknown {
  const at = texts.indexOf(tag);
  return at % 3 === 1 ? JSON.parse(texts[at + 1] ?? "{}") : undefined;
}

function eventsOf(texts: readonly string[]): readonly OverviewEvent[] {
  const events: OverviewEvent[] = [];
  for (let at = 0; at + 2 < texts.length; at += 3) {
    const [time = "", node = "", text = ""] = texts.slice(at, at + 3);
    if (node === CACHE_TAG || node === SHARED_TAG) continue;
    events.push({ at: Number(time), node: node === "" ? undefined : Number(node), text });
  }
  return events;
}
