/** Builds the Config from the settings, grouping indexed parameters by node. */

import type { MemberTable } from "../base/members.ts";
import { type NodeId, nodeId } from "../base/state.ts";
import { parseBackendFlag } from "./flag.ts";
import type { IndexKind, ParamDef, Value } from "./parameters/param.ts";
import { INDEX_MAX } from "./parameters/param.ts";
import {
  type ParamName,
  type ParamValue,
  type PerNodeName,
  paramNames,
  params,
} from "./parameters/params.ts";
import { type PoolModeList, parsePoolModes } from "./pool_modes.ts";
import { parseRedirects, type RedirectListName } from "./redirect.ts";
import type { BackendConfig, Config, HeartbeatConfig, WatchdogNodeConfig } from "./schema.ts";
import { SERVER_TLS_OPTIONS, type ServerTlsOptions } from "./server_tls.ts";
import { type Settings, settingValue, targetOf } from "./settings.ts";

/** Values for Config that are not in the file. */
type BuildContext = {
  /** Used for an empty backend_hostnameN, like libpq's default socket directory. */
  readonly socketDirectory: string;
  /** From the file pgpool_node_id, or computed from the configuration of Pgpool-II 4.1. */
  readonly pgpoolNodeId: number | undefined;
  readonly pools: Config["pools"];
  readonly pgbouncer: Config["pgbouncer"];
};

/** Never throws, since each setting was validated when it was read. */
export function buildConfig(settings: Settings, context: BuildContext): Config {
  const scalars: Record<string, Value> = {};
  const listsAsWritten: Record<string, string> = {};
  for (const name of paramNames) {
    const row: ParamDef = params[name];
    if (row.perNode !== undefined && row.indexFree !== true) continue;
    scalars[name] = settingValue(settings, name, name);
    if (row.type === "list") listsAsWritten[name] = settings.get(name)?.text ?? row.initial;
  }
  const redirects = (name: RedirectListName) => parseRedirects(name, String(scalars[name]));
  const poolModes = (name: PoolModeList) => parsePoolModes(name, String(scalars[name]));
  return {
    // Each value has the type of its parameter, which the compiler cannot infer through the loop.
    ...(scalars as unknown as Config),
    nodeTls: nodeTlsOf(settings),
    backends: backendsOf(settings, context.socketDirectory),
    watchdogNodes: watchdogNodesOf(settings),
    heartbeats: heartbeatsOf(settings),
    pgpoolNodeId: context.pgpoolNodeId,
    redirects: {
      user: redirects("user_redirect_preference_list"),
      database: redirects("database_redirect_preference_list"),
      appName: redirects("app_name_redirect_preference_list"),
    },
    pools: context.pools,
    pgbouncer: context.pgbouncer,
    poolModes: {
      user: poolModes("user_pool_mode_list"),
      database: poolModes("database_pool_mode_list"),
    },
    listsAsWritten,
  };
}

/** Reads the indexed values of one node. */
function reader<K extends IndexKind>(settings: Settings, index: number) {
  return <N extends PerNodeName<K>>(name: N): ParamValue<N> =>
    settingValue(settings, `${name}${index}`, name) as ParamValue<N>;
}

/** Indexes from 0 to the highest at which `name` has a non-default value. */
function slots(settings: Settings, name: ParamName): readonly number[] {
  let count = 0;
  for (const [key, entry] of settings) {
    if (!key.startsWith(name)) continue;
    const target = targetOf(key);
    if (target?.name !== name || target.index === undefined) continue;
    if (entry.value !== target.row.initial) count = Math.max(count, target.index + 1);
  }
  return Array.from({ length: count }, (_, index) => index);
}

/** Adds the servers discovered by `cluster_source`, each with the settings for its node id. */
export function withDiscoveredServers(
  config: Config,
  settings: Settings,
  servers: MemberTable,
): Config {
  const backends = servers.map((server, id): BackendConfig => {
    const backend = backendOf(settings, nodeId(id), "");
    if (server === undefined || server.state === "gone") return { ...backend, port: 0 };
    const { name, host: hostname, port } = server;
    const weight = settings.has(`backend_weight${id}`) ? backend.weight : 1;
    // Patroni uses the member name as the walreceiver's application_name.
    const memberName = config.cluster_source === "patroni" ? name : "";
    const application_name = backend.application_name || memberName;
    return { ...backend, hostname, port, weight, application_name };
  });
  return { ...config, backends: weighted(backends) };
}

function backendsOf(settings: Settings, socketDirectory: string): readonly BackendConfig[] {
  return weighted(
    slots(settings, "backend_port").map((index) =>
      backendOf(settings, nodeId(index), socketDirectory),
    ),
  );
}

function weighted(backends: readonly BackendConfig[]): readonly BackendConfig[] {
  const total = backends.reduce((sum, { port, weight }) => sum + (port === 0 ? 0 : weight), 0);
  return backends.map((backend) =>
    backend.port === 0 || total === 0
      ? backend
      : { ...backend, weightFraction: backend.weight / total },
  );
}

function backendOf(settings: Settings, id: NodeId, socketDirectory: string): BackendConfig {
  const value = reader<"backend">(settings, id);
  return {
    id,
    hostname: value("backend_hostname") || socketDirectory,
    port: value("backend_port"),
    weight: value("backend_weight"),
    weightFraction: 0,
    data_directory: value("backend_data_directory"),
    flag: parseBackendFlag(`backend_flag${id}`, value("backend_flag")),
    application_name: value("backend_application_name"),
    failover_priority: value("backend_failover_priority"),
    health_check_period: value("health_check_period"),
    health_check_timeout: value("health_check_timeout"),
    health_check_user: value("health_check_user"),
    health_check_password: value("health_check_password"),
    health_check_database: value("health_check_database"),
    health_check_max_retries: value("health_check_max_retries"),
    health_check_retry_delay: value("health_check_retry_delay"),
    connect_timeout: value("connect_timeout"),
    tls: tlsOf(settings, id),
  };
}

function tlsOf(settings: Settings, id: NodeId): ServerTlsOptions {
  const value = reader<"backend">(settings, id);
  return {
    sslmode: value("backend_sslmode"),
    sslrootcert: value("backend_sslrootcert"),
    sslcrl: value("backend_sslcrl"),
    sslcert: value("backend_sslcert"),
    sslkey: value("backend_sslkey"),
    sslhostname: value("backend_sslhostname"),
    sslnegotiation: value("backend_sslnegotiation"),
    channel_binding: value("backend_channel_binding"),
  };
}

const nodeTlsOf = (settings: Settings): Config["nodeTls"] =>
  Array.from({ length: INDEX_MAX.backend + 1 }, (_, index) => nodeId(index))
    .filter((id) => SERVER_TLS_OPTIONS.some((name) => settings.has(`backend_${name}${id}`)))
    .map((id) => ({ id, tls: tlsOf(settings, id) }));

function watchdogNodesOf(settings: Settings): readonly WatchdogNodeConfig[] {
  return slots(settings, "wd_port").map((id) => {
    const value = reader<"watchdog">(settings, id);
    return {
      id,
      hostname: value("hostname"),
      wd_port: value("wd_port"),
      pgpool_port: value("pgpool_port"),
    };
  });
}

function heartbeatsOf(settings: Settings): readonly HeartbeatConfig[] {
  return slots(settings, "heartbeat_port").map((id) => {
    const value = reader<"heartbeat">(settings, id);
    return {
      id,
      hostname: value("heartbeat_hostname"),
      port: value("heartbeat_port"),
      device: value("heartbeat_device"),
    };
  });
}
