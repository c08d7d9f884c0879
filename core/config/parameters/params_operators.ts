/** HTTP and admin console parameters. */

import type { ParamDefs } from "./param.ts";

export const httpParams = {
  http_port: {
    type: "int",
    initial: 0,
    min: 0,
    max: 65535,
    context: "restart",
    since: "0.1",
    brief: "Port for the dashboard, metrics and health checks; 0 disables HTTP",
  },
  http_listen_addresses: {
    type: "list",
    initial: "localhost",
    separator: ",",
    context: "restart",
    since: "0.1",
    brief: "Addresses for HTTP; non-loopback addresses require ssl = on",
  },
  http_health_port: {
    type: "int",
    initial: 0,
    min: 0,
    max: 65535,
    context: "restart",
    since: "0.5",
    brief: "Port on listen_addresses that serves only health checks, without TLS; 0 disables it",
  },
  http_token_file: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "File of bearer tokens, one per line, with the same access as PCP users",
  },
  http_read_only_token_file: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.4",
    brief: "File of bearer tokens, one per line, that allow only GET requests",
  },
} as const satisfies ParamDefs;

export const consoleParams = {
  admin_users: {
    type: "list",
    initial: "",
    separator: ",",
    context: "reload",
    since: "0.1",
    brief: "Users with full access to the admin console",
  },
  stats_users: {
    type: "list",
    initial: "",
    separator: ",",
    context: "reload",
    since: "0.1",
    brief: "Users with read-only access to the admin console",
  },
  console_columns: {
    type: "enum",
    initial: "pgpool",
    values: ["pgpool", "pgbouncer"],
    context: "reload",
    since: "0.4",
    brief: "Columns of console reports: a superset of PgBouncer 1.18's, or exactly 1.25's",
  },
} as const satisfies ParamDefs;
