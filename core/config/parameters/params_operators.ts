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
    brief: "TCP port of the dashboard, metrics and health checks; 0 is none",
  },
  http_listen_addresses: {
    type: "list",
    initial: "localhost",
    separator: ",",
    context: "restart",
    since: "0.1",
    brief: "TCP addresses for HTTP; any but localhost needs ssl = on",
  },
  http_token_file: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "File with tokens, one a line, that open the HTTP port as users of pcp.conf do",
  },
} as const satisfies ParamDefs;

export const consoleParams = {
  admin_users: {
    type: "list",
    initial: "",
    separator: ",",
    context: "reload",
    since: "0.1",
    brief: "Who finds the console in the databases pgbouncer and pgpool",
  },
  stats_users: {
    type: "list",
    initial: "",
    separator: ",",
    context: "reload",
    since: "0.1",
    brief: "Who may look there, and change nothing",
  },
} as const satisfies ParamDefs;
