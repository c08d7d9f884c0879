/**
 * Data for `pgpool pcp status`. Nodes and client slots come from requests that Pgpool-II also
 * supports. The rest is the status summary.
 */

import { type StatusSummary, summarySchema } from "../reports/view/summary_schema.ts";
import { type NodeRecord, type ProcessRecord, roleNames, statusName } from "./records.ts";

export type PcpStatus = {
  /** Undefined for Pgpool-II. */
  readonly version: string | undefined;
  readonly nodes: readonly ProbedNode[];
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
  /** Undefined for Pgpool-II, and for a version of pgpool with another format. */
  readonly summary: StatusSummary | undefined;
};

export type ProbedNode = {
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

/** `texts` is the response to the status request: the version, then the summary. */
export const decodeSummary = (texts: readonly string[]): StatusSummary | undefined =>
  summarySchema.safeParse(JSON.parse(texts[1] ?? "null")).data;

/** `texts` is empty for Pgpool-II, which lacks the status request. */
export function statusOf(
  nodes: readonly NodeRecord[],
  processes: readonly ProcessRecord[],
  texts: readonly string[],
): PcpStatus {
  const places = new Set(processes.map((row) => row.get("pool_pid")));
  const sets = new Map(processes.map((row) => [setOf(row), row]));
  const used = [...sets.values()].filter(isUsed);
  const summary = decodeSummary(texts);
  return {
    version: texts[0],
    nodes: nodes.map((node, id) => probedNode(node, id, processes, summary)),
    sessions: { places: places.size, ...sessionsOf(processes) },
    pool: { places: sets.size, used: used.length, inUse: used.filter(isConnected).length },
    summary,
  };
}

/** The key shared by the per-node records of one connection set. */
const setOf = (row: ProcessRecord): string => `${row.get("pool_pid")} ${row.get("pool_id")}`;
const isUsed = (row: ProcessRecord): boolean => row.get("database") !== "";
const isConnected = (row: ProcessRecord): boolean => row.get("pool_connected") === "1";

function probedNode(
  node: NodeRecord,
  id: number,
  processes: readonly ProcessRecord[],
  summary: StatusSummary | undefined,
): ProbedNode {
  const own = processes.filter(
    (row) =>
      isUsed(row) && row.get("backend_id") === String(id) && row.get("pool_backendpid") !== "0",
  );
  // The process records lack the connections of shared pools.
  const all = summary?.nodes.find(({ node_id }) => node_id === id);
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
    pooledConnections: all?.connections ?? own.length,
    connectionsInUse: all?.connections_in_use ?? own.filter(isConnected).length,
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
