/**
 * SHOW pool_clients and pool_server_pools: clients and server connections in transaction or
 * statement pooling.
 */
import { formatTime } from "../../base/time.ts";
import type { AdminView, PooledClientView, ServerPoolView } from "../view/view.ts";
import { type Column, type Table, tableOf } from "./table.ts";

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
  ["keeps_connection_for", (client) => client.pinReason ?? ""],
  ["shares_connection_for", (client) => client.shareReason ?? ""],
];

export const showPoolClients = (view: AdminView): Table =>
  tableOf(clientColumns, view.pooledClients());

const poolColumns: readonly Column<ServerPoolView>[] = [
  ["node_id", (pool) => pool.server ?? pool.node],
  ["database", (pool) => pool.database],
  ["username", (pool) => pool.user],
  ["clients", (pool) => pool.clients],
  ["in_use", (pool) => pool.inUse],
  ["idle", (pool) => pool.idle],
  ["waiting", (pool) => pool.waiting],
  ["longest_wait", (pool) => Math.floor(pool.longestWaitSeconds)],
  ["query_wait_timeouts", (pool) => pool.timeouts],
  ["queue_rejections", (pool) => pool.rejections],
];

export const showPoolServerPools = (view: AdminView): Table =>
  tableOf(poolColumns, view.serverPools());
