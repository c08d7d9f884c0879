/** SHOW pool_processes and pool_pools: client slots and their cached connections. */

import type { NodeId } from "../../base/state.ts";
import { nodeId } from "../../base/state.ts";
import { formatTime } from "../../base/time.ts";
import { truncateBytes } from "../../base/truncate.ts";
import { redactPasswords } from "../../log/redact.ts";
import type {
  AdminView,
  PooledBackendView,
  PooledClientView,
  PoolView,
  ProcessView,
} from "../view/view.ts";
import { type Column, type Table, tableOf } from "./table.ts";

type ProcessRow = {
  readonly process: Omit<ProcessView, "pools">;
  readonly active:
    | (Pick<PoolView, "database" | "user"> & Partial<Pick<PoolView, "openedAt" | "useCount">>)
    | undefined;
};

const processColumns: readonly Column<ProcessRow>[] = [
  ["pool_pid", ({ process }) => process.pid],
  ["start_time", ({ process }) => startTime(process)],
  ["client_connection_count", ({ process }) => process.clientCount],
  ["database", ({ active }) => active?.database ?? ""],
  ["username", ({ active }) => active?.user ?? ""],
  ["backend_connection_time", ({ active }) => timeOf(active?.openedAt)],
  ["pool_counter", ({ active }) => active?.useCount ?? ""],
  ["status", ({ process }) => process.status],
];

/** Lists the slots, then the clients that currently hold a pooled connection. */
export function showPoolProcesses(view: AdminView): Table {
  const rows = view.processes().map((process) => ({
    process,
    active: process.pools.find((pool) => pool?.connected === true),
  }));
  const holders = view.pooledClients().filter(({ nodes }) => nodes.length > 0);
  return tableOf(processColumns, [...rows, ...holders.map(holderRow)]);
}

function holderRow(client: PooledClientView): ProcessRow {
  const { pid, connectedAt: startedAt, database, user, pinReason } = client;
  const status =
    pinReason === undefined ? client.status : `${client.status} (keeps connection: ${pinReason})`;
  return {
    process: { pid, startedAt, clientCount: 1, status, secondsToRestart: undefined },
    active: { database, user },
  };
}

type PoolRow = {
  readonly process: ProcessView;
  readonly poolId: number;
  readonly id: NodeId;
  readonly pool: PoolView | undefined;
  readonly backend: PooledBackendView | undefined;
};

/** Statements are truncated to this many bytes. */
const STATEMENT_SIZE_MAX = 1023;

const poolColumns: readonly Column<PoolRow>[] = [
  ["pool_pid", ({ process }) => process.pid],
  ["start_time", ({ process }) => startTime(process)],
  ["client_connection_count", ({ process }) => process.clientCount],
  ["pool_id", ({ poolId }) => poolId],
  ["backend_id", ({ id }) => id],
  ["database", ({ pool }) => pool?.database ?? ""],
  ["username", ({ pool }) => pool?.user ?? ""],
  ["backend_connection_time", ({ pool }) => timeOf(pool?.openedAt)],
  ["client_connection_time", ({ pool }) => timeOf(pool?.clientConnectedAt)],
  ["client_disconnection_time", ({ pool }) => timeOf(pool?.clientDisconnectedAt)],
  ["client_idle_duration", ({ pool }) => (pool === undefined ? 0 : idleTime(pool))],
  ["majorversion", ({ pool }) => pool?.majorVersion ?? 0],
  ["minorversion", ({ pool }) => pool?.minorVersion ?? 0],
  ["pool_counter", ({ pool }) => pool?.useCount ?? 0],
  ["pool_backendpid", ({ backend }) => backend?.pid ?? 0],
  ["pool_connected", ({ pool }) => Number(pool?.connected ?? false)],
  ["status", ({ process }) => process.status],
  ["load_balance_node", ({ pool, id }) => Number(balancesTo(pool, id))],
  ["client_host", ({ pool }) => (pool?.connected ? pool.clientHost : "")],
  ["client_port", ({ pool }) => (pool?.connected ? pool.clientPort : "")],
  ["statement", ({ backend }) => displayStatement(backend?.statement ?? "")],
];

/** One row per slot, pool and backend, used or not. */
export function showPoolPools(view: AdminView): Table {
  const poolCount = view.config.max_pool;
  const backendCount = view.cluster.nodes.length;
  const rows = view.processes().flatMap((process) =>
    range(poolCount).flatMap((poolId) => {
      const pool = process.pools[poolId];
      return range(backendCount).map((index): PoolRow => {
        const id = nodeId(index);
        return { process, poolId, id, pool, backend: pool?.backends[index] };
      });
    }),
  );
  return tableOf(poolColumns, rows);
}

const range = (count: number): readonly number[] => Array.from({ length: count }, (_, at) => at);

const timeOf = (ms: number | undefined): string => (ms === undefined ? "" : formatTime(ms));

/** Redacts passwords, since other clients can see the statement. */
const displayStatement = (sql: string): string =>
  truncateBytes(redactPasswords(sql), STATEMENT_SIZE_MAX);

const balancesTo = (pool: PoolView | undefined, id: NodeId): boolean =>
  pool?.connected === true && pool.loadBalanceNode === id;

function startTime({ startedAt, secondsToRestart }: ProcessRow["process"]): string {
  const time = formatTime(startedAt);
  if (secondsToRestart === undefined) return time;
  return `${time} (${minutes(secondsToRestart)} before process restarting)`;
}

function idleTime({ clientIdleSeconds, secondsToDisconnect }: PoolView): string {
  if (secondsToDisconnect === undefined) return String(clientIdleSeconds);
  return `${clientIdleSeconds} (${minutes(secondsToDisconnect)} before client disconnected)`;
}

function minutes(seconds: number): string {
  const whole = Math.max(0, Math.trunc(seconds));
  return `${Math.trunc(whole / 60)}:${String(whole % 60).padStart(2, "0")}`;
}
