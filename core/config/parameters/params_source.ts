/** Parameters for server discovery through Patroni or DNS. */

import type { ParamDefs } from "./param.ts";

export const sourceParams = {
  cluster_source: {
    type: "enum",
    initial: "static",
    values: ["static", "patroni", "dns"],
    context: "restart",
    since: "0.1",
    brief: "Who names the backends: this file, Patroni, or the addresses of dns_name",
  },
  patroni_endpoints: {
    type: "list",
    initial: "",
    separator: ",",
    context: "reload",
    since: "0.1",
    brief: "Addresses of Patroni's REST API, such as https://db1:8008, of which one has to answer",
  },
  patroni_user: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "User of the REST API; empty sends none",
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
    brief: "Certificates that vouch for the REST API; empty takes those of the system",
  },
  patroni_cert: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "Our certificate, where the REST API asks clients for one",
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
    brief: "Name each of whose addresses is a backend, such as a headless service of Kubernetes",
  },
  dns_port: {
    type: "int",
    initial: 5432,
    min: 1024,
    max: 65535,
    context: "reload",
    since: "0.1",
    brief: "Port of these backends",
  },
  dns_server: {
    type: "string",
    initial: "",
    context: "reload",
    since: "0.1",
    brief: "Name server to ask, as ADDRESS:PORT; empty asks as this machine does",
  },
} as const satisfies ParamDefs;
