/** Parameters for server discovery through Patroni or DNS. */

import type { ParamDefs } from "./param.ts";

export const sourceParams = {
  cluster_source: {
    type: "enum",
    initial: "static",
    values: ["static", "patroni", "dns"],
    context: "restart",
    since: "0.1",
    brief: "Source of the server list: pgpool.conf, Patroni or DNS",
  },
  patroni_endpoints: {
    type: "list",
    initial: "",
    separator: ",",
    context: "reload",
    since: "0.1",
    brief: "Patroni REST API URLs, such as https://db1:8008",
  },
  patroni_user: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "User for the Patroni REST API; empty disables authentication",
  },
  patroni_password: {
    type: "string",
    initial: "",
    context: "reload",
    secret: true,
    since: "0.1",
    brief: "Password of patroni_user",
  },
  patroni_ca_cert: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "CA file for the Patroni REST API; empty uses the system's CAs",
  },
  patroni_cert: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "Client certificate for the Patroni REST API",
  },
  patroni_key: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "Private key of patroni_cert",
  },
  dns_name: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "Host name that resolves to all servers, such as a headless Kubernetes Service",
  },
  dns_port: {
    type: "int",
    initial: 5432,
    min: 1024,
    max: 65535,
    context: "reload",
    since: "0.1",
    brief: "Port of servers discovered through DNS",
  },
  dns_server: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "DNS server, as ADDRESS:PORT; empty uses the system resolver",
  },
} as const satisfies ParamDefs;
