/** The columns of the console's reports, for each value of console_columns. */

import type { Config } from "../../config/schema.ts";
import { INT4, INT8, NUMERIC, type Table, TEXT } from "../show/table.ts";
import type { ConsoleShow } from "./command.ts";

export type ConsoleReport = Exclude<ConsoleShow, "help" | "blocked_statements" | `pool_${string}`>;

/** Values by column name, for both layouts. A missing value is NULL. */
export type Row = { readonly [column: string]: string | number | undefined };

type Schema = readonly (readonly [name: string, typeOid: number])[];
type Layout = Readonly<Record<ConsoleReport, Schema>>;

const texts = (...names: readonly string[]): Schema => names.map((name) => [name, TEXT]);
const int4s = (...names: readonly string[]): Schema => names.map((name) => [name, INT4]);
const int8s = (...names: readonly string[]): Schema => names.map((name) => [name, INT8]);
const numerics = (...names: readonly string[]): Schema => names.map((name) => [name, NUMERIC]);

const socket: Schema = [
  ...texts("state", "addr"),
  ...int4s("port"),
  ...texts("local_addr"),
  ...int4s("local_port"),
  ...texts("connect_time", "request_time"),
  ...int4s("wait", "wait_us", "close_needed"),
  ...texts("ptr", "link"),
  ...int4s("remote_pid"),
  ...texts("tls", "application_name"),
  ...int4s("prepared_statements", "id"),
];
const totals: Schema = [
  ...numerics("total_xact_count", "total_query_count", "total_received", "total_sent"),
  ...numerics("total_xact_time", "total_query_time", "total_wait_time"),
];
const averages: Schema = [
  ...numerics("avg_xact_count", "avg_query_count", "avg_recv", "avg_sent"),
  ...numerics("avg_xact_time", "avg_query_time", "avg_wait_time"),
];
const traffic: Schema = [
  ...numerics("xact_count", "query_count", "bytes_received", "bytes_sent"),
  ...numerics("xact_time", "query_time", "wait_time"),
];
const databaseTarget: Schema = [
  ...texts("name", "host"),
  ...int4s("port"),
  ...texts("database", "force_user"),
];
const userLimits: Schema = [
  ...int4s("max_user_connections", "current_connections"),
  ...int4s("max_user_client_connections", "current_client_connections"),
];

/** The columns of PgBouncer 1.18, followed by some from other versions. */
const pgpool: Layout = {
  clients: [...texts("type", "user", "database"), ...socket],
  servers: [...texts("type", "user", "database"), ...socket],
  pools: [
    ...texts("database", "user"),
    ...int4s("cl_active", "cl_waiting", "cl_active_cancel_req", "cl_waiting_cancel_req"),
    ...int4s("sv_active", "sv_active_cancel", "sv_being_canceled", "sv_idle", "sv_used"),
    ...int4s("sv_tested", "sv_login", "maxwait", "maxwait_us"),
    ...texts("pool_mode"),
  ],
  stats: [
    ...texts("database"),
    ...totals,
    ...averages,
    // The names of PgBouncer 1.7 and before, which some exporters still read.
    ...numerics("total_requests", "avg_req", "avg_query"),
  ],
  stats_totals: [...texts("database"), ...traffic],
  stats_averages: [...texts("database"), ...traffic],
  totals: [...texts("name"), ...numerics("value")],
  databases: [
    ...databaseTarget,
    ...int4s("pool_size", "min_pool_size", "reserve_pool"),
    ...texts("pool_mode"),
    ...int4s("max_connections", "current_connections", "paused", "disabled"),
    ...int4s("reserve_pool_size", "server_lifetime"),
    ...texts("load_balance_hosts"),
    ...int4s("max_client_connections", "current_client_connections"),
  ],
  users: [...texts("name", "pool_mode", "pool_size", "reserve_pool_size"), ...userLimits],
  peers: [...int4s("peer_id"), ...texts("host"), ...int4s("port", "pool_size")],
  lists: [...texts("list"), ...int4s("items")],
  config: texts("key", "value", "default", "changeable"),
  version: texts("version"),
  state: texts("key", "value"),
  mem: [...texts("name"), ...int4s("size"), ...int8s("used", "free", "memtotal")],
  dns_hosts: [...texts("hostname"), ...int8s("ttl"), ...texts("addrs")],
};

/** Exactly the columns of PgBouncer 1.25. */
const pgbouncer: Layout = {
  ...pgpool,
  clients: [...texts("type", "user", "database", "replication"), ...socket],
  servers: [...texts("type", "user", "database", "replication"), ...socket],
  pools: [...pgpool.pools, ...texts("load_balance_hosts")],
  stats: [
    ...texts("database"),
    ...numerics("total_server_assignment_count"),
    ...totals,
    ...numerics("total_client_parse_count", "total_server_parse_count", "total_bind_count"),
    ...numerics("avg_server_assignment_count"),
    ...averages,
    ...numerics("avg_client_parse_count", "avg_server_parse_count", "avg_bind_count"),
  ],
  stats_totals: [
    ...texts("database"),
    ...numerics("server_assignment_count"),
    ...traffic,
    ...numerics("client_parse_count", "server_parse_count", "bind_count"),
  ],
  stats_averages: [
    ...texts("database"),
    ...numerics("server_assignment_count"),
    ...traffic,
    ...numerics("avg_client_parse_count", "avg_server_parse_count", "avg_bind_count"),
  ],
  databases: [
    ...databaseTarget,
    ...int4s("pool_size", "min_pool_size", "reserve_pool_size", "server_lifetime"),
    ...texts("pool_mode", "load_balance_hosts"),
    ...int4s("max_connections", "current_connections"),
    ...int4s("max_client_connections", "current_client_connections", "paused", "disabled"),
  ],
  users: [...texts("name", "pool_size", "reserve_pool_size", "pool_mode"), ...userLimits],
  mem: [...texts("name"), ...int4s("size", "used", "free", "memtotal")],
};

export const hasPgbouncerColumns = (config: Config): boolean =>
  config.console_columns === "pgbouncer";

export function reportTable(report: ConsoleReport, config: Config, rows: readonly Row[]): Table {
  const schema = (hasPgbouncerColumns(config) ? pgbouncer : pgpool)[report];
  return {
    columns: schema.map(([name]) => name),
    types: schema.map(([, type]) => type),
    rows: rows.map((row) => schema.map(([name]) => row[name]?.toString())),
  };
}
