/** Cross-parameter validation. A violation prevents startup or reload. */

import { parseCidr } from "../auth/ip.ts";
import { ConfigError } from "../base/errors.ts";
import { INDEX_MAX } from "./parameters/param.ts";
import type { ParamName } from "./parameters/params.ts";
import { type Config, isUsed } from "./schema.ts";

/** `parameter`, including its index, selects the line to report. */
export type Violation = { readonly error: ConfigError; readonly parameter: string };

/** Reads the number in the file pgpool_node_id. `text` is undefined when there is no such file. */
export function parseNodeId(path: string, text: string | undefined): number {
  if (text === undefined) {
    throw new ConfigError(`Pgpool node id file ${path} does not exist`, {
      detail: "If watchdog is enable, pgpool_node_id file is required",
    });
  }
  const digits = text.trim();
  const detail = `The file is ${path}.`;
  if (digits === "") throw new ConfigError("pgpool_node_id file is empty", { detail });
  if (!/^[0-9]+$/.test(digits)) {
    throw new ConfigError("pgpool_node_id is not a numeric value", { detail });
  }
  const id = Number(digits);
  if (id > INDEX_MAX.watchdog) {
    const range = `must be between 0 and ${INDEX_MAX.watchdog}`;
    throw new ConfigError(`Invalid pgpool node id "${digits}", ${range}`, { detail });
  }
  return id;
}

export function findViolations(config: Config): readonly Violation[] {
  const rules = [
    watchdogRule,
    etcdRule,
    heartbeatRule,
    recoveryRule,
    spareRule,
    cacheRule,
    httpRule,
    proxyProtocolRule,
    poolModeRule,
    sourceRule,
    promoterRule,
    externalFailoverRule,
    synchronousModeRule,
  ];
  return rules.flatMap((rule) => rule(config) ?? []);
}

/**
 * At least one server is required. With the watchdog this is only a warning, since the node still
 * votes and may hold the virtual IP.
 */
export function serverRule(config: Config, file: string): ConfigError | undefined {
  return config.use_watchdog ? undefined : noServer(config, file);
}

/** The warning counterpart of `serverRule`. */
export function serverWarning(config: Config, file: string): ConfigError | undefined {
  return config.use_watchdog ? noServer(config, file) : undefined;
}

function noServer(config: Config, file: string): ConfigError | undefined {
  if (config.backends.some(isUsed) || config.cluster_source !== "static") return undefined;
  return new ConfigError(`no PostgreSQL server is defined in configuration file "${file}"`, {
    detail: config.use_watchdog
      ? "This pgpool takes part in the watchdog, and serves no client."
      : undefined,
    hint: "Set backend_hostname0 and backend_port0.",
  });
}

const violation = (
  parameter: ParamName | `${ParamName}${number}`,
  message: string,
  detail?: string,
): Violation => ({ parameter, error: new ConfigError(message, { detail }) });

function proxyProtocolRule(config: Config): Violation | undefined {
  const invalid = config.proxy_protocol_addresses.find((text) => parseCidr(text) === undefined);
  if (invalid === undefined) return undefined;
  return violation(
    "proxy_protocol_addresses",
    `invalid address "${invalid}" in proxy_protocol_addresses`,
    "Use IP addresses or CIDR ranges, such as 10.0.1.0/28, separated by commas.",
  );
}

function watchdogRule(config: Config): Violation | undefined {
  const { pgpoolNodeId: id } = config;
  if (id === undefined) return undefined; // no watchdog, or invalid pgpool_node_id
  const local = config.watchdogNodes[id];
  if (local !== undefined && local.wd_port !== 0) return undefined;
  return violation(
    "use_watchdog",
    "invalid watchdog configuration",
    `no watchdog configuration for local pgpool node, pgpool node id: ${id} `,
  );
}

function etcdRule(config: Config): Violation | undefined {
  if (!config.use_watchdog || config.wd_store !== "etcd") return undefined;
  const { wd_etcd_endpoints: endpoints, wd_etcd_prefix: prefix } = config;
  const invalid = endpoints.find((endpoint) => !/^https?:\/\/[^/\s]+$/.test(endpoint));
  if (endpoints.length === 0 || invalid !== undefined) {
    const detail = "Each is http://host:port or https://host:port, such as http://etcd1:2379.";
    const what =
      invalid === undefined ? "wd_etcd_endpoints is empty" : `"${invalid}" is not a valid endpoint`;
    return violation("wd_etcd_endpoints", what, detail);
  }
  if (!/.\/$/.test(prefix)) {
    return violation("wd_etcd_prefix", `"${prefix}" must be a name followed by a slash`);
  }
  if ((config.wd_etcd_cert === "") === (config.wd_etcd_key === "")) return undefined;
  return violation("wd_etcd_cert", "wd_etcd_cert and wd_etcd_key must be set together");
}

/** Heartbeat destinations need a host name, even when the watchdog is off. */
function heartbeatRule(config: Config): Violation | undefined {
  if (config.wd_lifecheck_method !== "heartbeat") return undefined;
  const withoutHostname = config.heartbeats.find(
    (node) => node.port !== 0 && node.hostname === "" && node.id !== (config.pgpoolNodeId ?? 0),
  );
  if (withoutHostname === undefined) return undefined;
  return violation(
    `heartbeat_port${withoutHostname.id}`,
    "invalid watchdog configuration",
    `heartbeat_hostname${withoutHostname.id} is not defined`,
  );
}

function recoveryRule(config: Config): Violation | undefined {
  const recovers =
    config.recovery_1st_stage_command !== "" || config.recovery_2nd_stage_command !== "";
  const lacksDataDirectory = config.backends.some(
    (node) => isUsed(node) && node.data_directory === "",
  );
  if (!recovers || !lacksDataDirectory) return undefined;
  return violation(
    config.recovery_1st_stage_command === ""
      ? "recovery_2nd_stage_command"
      : "recovery_1st_stage_command",
    "invalid configuration, recovery_1st_stage_command and recovery_2nd_stage_command requires backend_data_directory to be set",
  );
}

/** A result must fit into one block of Pgpool-II's shared memory. */
function cacheRule(config: Config): Violation | undefined {
  if (!config.memory_cache_enabled || config.memqcache_method !== "shmem") return undefined;
  const {
    memqcache_total_size: total,
    memqcache_cache_block_size: block,
    memqcache_maxcache: largest,
  } = config;
  if (total < block) {
    return violation(
      "memqcache_total_size",
      `invalid configuration, memqcache_total_size:${total} must be at least memqcache_cache_block_size:${block}`,
    );
  }
  if (largest <= block) return undefined;
  return violation(
    "memqcache_cache_block_size",
    `invalid configuration, memqcache_cache_block_size:${block} must be at least memqcache_maxcache:${largest}`,
  );
}

/** `localhost` is the only host name treated as loopback. */
export const isLoopback = (host: string): boolean =>
  /^(localhost|127(\.\d{1,3}){3}|::1)$/i.test(host);

/** Requires TLS where passwords and statements would cross a network. */
function httpRule(config: Config): Violation | undefined {
  const { http_port, http_listen_addresses, ssl, ssl_cert, ssl_key } = config;
  if (http_port !== 0 && http_port === config.http_health_port) {
    return violation(
      "http_health_port",
      "http_health_port must differ from http_port",
      "http_port serves health checks too.",
    );
  }
  const remoteHost = http_listen_addresses.find((host) => !isLoopback(host));
  if (http_port === 0 || remoteHost === undefined) return undefined;
  if (ssl && ssl_cert !== "" && ssl_key !== "") return undefined;
  return violation(
    "http_listen_addresses",
    `http_listen_addresses opens the HTTP port at "${remoteHost}" without TLS`,
    "Remote access requires TLS: set ssl = on, ssl_cert and ssl_key, or listen on localhost.",
  );
}

function spareRule(config: Config): Violation | undefined {
  if (config.process_management_mode !== "dynamic") return undefined;
  const { min_spare_children: min, max_spare_children: max, num_init_children: all } = config;
  if (max < min) {
    return violation(
      "max_spare_children",
      `invalid configuration, max_spare_children:${max} must be greater than min_spare_children:${min}`,
    );
  }
  if (max <= all) return undefined;
  return violation(
    "max_spare_children",
    `invalid configuration, max_spare_children:${max} can't be greater than num_init_children:${all}`,
  );
}

/**
 * `cluster_source` requires streaming replication and a source address. It excludes the watchdog,
 * whose members must agree on node ids.
 */
function sourceRule(config: Config): Violation | undefined {
  const { cluster_source: source, backend_clustering_mode: mode } = config;
  if (source === "static") return undefined;
  const prefix = `invalid configuration, cluster_source = ${source}`;
  if (mode !== "streaming_replication") {
    const needed = "backend_clustering_mode = streaming_replication";
    return violation("cluster_source", `${prefix} needs ${needed}`);
  }
  if (config.use_watchdog) {
    const detail =
      "All watchdog nodes need the same backend ids, but discovery assigns them per pgpool.";
    return violation(
      "cluster_source",
      `${prefix} cannot be used with the watchdog: name the backends`,
      detail,
    );
  }
  const parameter = source === "dns" ? "dns_name" : "patroni_endpoints";
  const addresses = source === "dns" ? [config.dns_name] : config.patroni_endpoints;
  if (addresses.every((each) => each === ""))
    return violation(parameter, `${prefix} needs ${parameter}`);
  const invalid = source === "patroni" && addresses.find((each) => !/^https?:\/\/[^/]/i.test(each));
  if (typeof invalid !== "string") return undefined;
  return violation(parameter, `"${invalid}" in ${parameter} is not a URL such as https://db1:8008`);
}

function externalFailoverRule(config: Config): Violation | undefined {
  if (config.failover_method !== "external") return undefined;
  const prefix = "invalid configuration, failover_method = external";
  if (config.backend_clustering_mode !== "streaming_replication") {
    return violation(
      "failover_method",
      `${prefix} requires backend_clustering_mode = streaming_replication`,
    );
  }
  if (config.failover_command === "") return undefined;
  return violation("failover_command", `${prefix} cannot be combined with failover_command`);
}

function synchronousModeRule(config: Config): Violation | undefined {
  if (config.synchronous_mode === "off") return undefined;
  const requires = (what: string) =>
    violation(
      "synchronous_mode",
      `invalid configuration, synchronous_mode requires ${what}`,
      "With synchronous_mode = off, a promotion can lose acknowledged commits.",
    );
  if (config.backend_clustering_mode !== "streaming_replication")
    return requires("backend_clustering_mode = streaming_replication");
  if (config.failover_method !== "promote" || config.failover_command !== "")
    return requires("failover_method = promote and an empty failover_command");
  const taken = new Set(["", "*"]);
  for (const { id, application_name: name } of config.backends.filter(isUsed)) {
    if (taken.has(name.toLowerCase())) return requires(`a unique backend_application_name${id}`);
    taken.add(name.toLowerCase());
  }
  return undefined;
}

/** Only one system may promote, to prevent split brain. */
function promoterRule(config: Config): Violation | undefined {
  const { cluster_source: source, failover_command, follow_primary_command } = config;
  if (source === "static") return undefined;
  const parameter =
    failover_command !== ""
      ? "failover_command"
      : follow_primary_command !== ""
        ? "follow_primary_command"
        : config.failover_method === "promote"
          ? "failover_method"
          : undefined;
  if (parameter === undefined) return undefined;
  const message = `invalid configuration, cluster_source = ${source} does not allow promotion by pgpool, but ${parameter} is set`;
  return violation(parameter, message);
}

/**
 * Native replication and snapshot isolation require session pooling, since a session needs its
 * connection to every server throughout.
 */
function poolModeRule(config: Config): Violation | undefined {
  const { pool_mode, poolModes, backend_clustering_mode: mode } = config;
  if (mode !== "native_replication" && mode !== "snapshot_isolation") return undefined;
  if (config.max_server_connections > 0)
    return violation(
      "max_server_connections",
      `invalid configuration, max_server_connections must be 0 with backend_clustering_mode = ${mode}`,
    );
  const sources = [
    ["pool_mode", [pool_mode]],
    ["database_pool_mode_list", [...poolModes.database.values()]],
    ["user_pool_mode_list", [...poolModes.user.values()]],
    ["pools_file", [...(config.pools?.modes ?? [])]],
  ] as const;
  const [parameter] = sources.find(([, modes]) => modes.some((each) => each !== "session")) ?? [];
  if (parameter === undefined) return undefined;
  const subject = parameter === "pools_file" ? "pool_mode in pools_file" : parameter;
  return violation(
    parameter,
    `invalid configuration, ${subject} must be session with backend_clustering_mode = ${mode}`,
  );
}
