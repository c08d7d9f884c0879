/**
 * SHOW pool_clients and pool_server_pools: clients and server connections in transaction or
 * statement pooling.
 */
import { formatTime } from "../../base/time.ts";
import { type PoolCounts, poolCounters } from "../view/counters.ts";
import { poolCountsOf } from "../view/pool_usage.ts";
import type { AdminView, PooledClientView, ServerPoolView } from "../view/view.ts";
import { type Column, counterColumns, type Table, tableOf } from "./table.ts";

const clientColumns: readonly Column<PooledClientView>[] = [
  ["pool_pid", (client) => client.pid],
  ["database", (client) => client.database],
  ["username", (client) => client.user],
  ["application_name", (client) => client.applicationName],
  ["client_host", (client) => client.host],
  ["client_port", (client) => client.port],
  ["client_connection_time", (client) => formatTime(client.connectedAt)],
  ["pool_mode", (client) => client.mode],
  ["status", (client) => client.status],
  ["client_idle_duration", (client) => client.idleSeconds],
  ["backend_ids", (client) => client.nodes.map((node) => client.server ?? node).join(",")],
  ["keeps_connection_for", (client) => client.allPinReasons.join(", ")],
  ["shares_connection_for", (client) => client.shareReason ?? ""],
];

export const showPoolClients = (view: AdminView): Table =>
  tableOf(clientColumns, view.pooledClients());

type PoolRow = ServerPoolView & { readonly counts: PoolCounts };

const poolColumns: readonly Column<PoolRow>[] = [
  ["node_id", (pool) => pool.server ?? pool.node],
  ["database", (pool) => pool.database],
  ["username", (pool) => pool.user],
  ["clients", (pool) => pool.clients],
  ["in_use", (pool) => pool.inUse],
  ["idle", (pool) => pool.idle],
  ["waiting", (pool) => pool.waiting],
  ["longest_wait", (pool) => Math.floor(pool.longestWaitSeconds)],
  ...counterColumns(poolCounters, (pool: PoolRow) => pool.counts),
];

export function showPoolServerPools(view: AdminView): Table {
  const totals = view.totals();
  const rows = view.serverPools().map((pool) => ({ ...pool, counts: poolCountsOf(totals, pool) }));
  return tableOf(poolColumns, rows);
}
