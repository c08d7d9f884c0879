/**
 * Finds weaknesses of an installation from its settings and the facts about its servers, for `pgpool
 * doctor`. The most serious one comes first.
 */

import { type Config, isUsed } from "../config/schema.ts";

/** In descending order of severity. */
const harms = ["outage", "data", "failover", "load", "blindness", "note"] as const;
export type Harm = (typeof harms)[number];

export type Advice = {
  readonly harm: Harm;
  readonly message: string;
  /** What to do. */
  readonly cure: string;
};

/** The answers of one server to sr_check_user. */
export type ServerFacts = {
  /** Such as `backend 0 (db0:5432)`. */
  readonly name: string;
  /** As server_version_num. */
  readonly version: number;
  readonly inRecovery: boolean;
  readonly maxConnections: number;
  /** The sum of superuser_reserved_connections and reserved_connections. */
  readonly reservedConnections: number;
  /** Whether the user can read all columns of pg_stat_replication. */
  readonly readsStatistics: boolean;
  /** The system identifier, which is the same for a primary and its standbys. */
  readonly systemId: string;
  /** How far its clock is ahead of that of this machine, in milliseconds. */
  readonly clockAheadMs: number;
  /** Milliseconds; 0 is none. */
  readonly idleSessionTimeout: number;
  readonly walLevel: string;
  /** For a standby: whether its walreceiver runs. */
  readonly receives: boolean;
  /** For a standby: how many seconds it lags in replaying the received WAL. */
  readonly delaySeconds: number;
};

export function diagnose(config: Config, servers: readonly ServerFacts[]): readonly Advice[] {
  const advice = [
    ...rolesAdvice(config, servers),
    ...servers.flatMap((server) => serverAdvice(config, server)),
    ...versionAdvice(servers),
    ...failoverAdvice(config),
    ...sharesAdvice(config),
    ...watchdogAdvice(config),
  ];
  return inOrder(advice);
}

export const inOrder = (advice: readonly Advice[]): readonly Advice[] =>
  advice.toSorted((a, b) => harms.indexOf(a.harm) - harms.indexOf(b.harm));

const streams = ({ backend_clustering_mode: mode }: Config): boolean =>
  mode === "streaming_replication";

function rolesAdvice(config: Config, servers: readonly ServerFacts[]): readonly Advice[] {
  if (!streams(config) || servers.length === 0) return [];
  const advice: Advice[] = [];
  const primaries = servers.filter(({ inRecovery }) => !inRecovery);
  const names = primaries.map(({ name }) => name).join(" and ");
  if (primaries.length === 0) {
    advice.push({
      harm: "outage",
      message: "none of the servers that answer is a primary, so nothing can be written",
      cure: "Make sure that the primary is gone, and not only full or out of reach. Then promote one, or let pgpool do it: failover_method = promote.",
    });
  }
  if (primaries.length > 1) {
    advice.push({
      harm: "data",
      message: `${names} both take writes, so their data drift apart`,
      cure: "Find out which one has the right data, stop the other, and make it a standby (pcp_recovery_node).",
    });
  }
  if (new Set(servers.map(({ systemId }) => systemId)).size > 1) {
    advice.push({
      harm: "data",
      message: "the servers were not made of one another: they hold different clusters",
      cure: "A standby is a copy of its primary: make it by pg_basebackup, or by pcp_recovery_node.",
    });
  }
  return advice;
}

/** The most connections that pgpool may open to one server. */
function connectionsWanted(config: Config): number {
  const { num_init_children, max_pool, pool_mode, default_pool_size } = config;
  return pool_mode === "session" ? num_init_children * max_pool : default_pool_size;
}

const CLOCK_TOLERANCE_MS = 2000;
const DELAY_TOLERANCE_SECONDS = 30;

function serverAdvice(config: Config, server: ServerFacts): readonly Advice[] {
  const { name, maxConnections, reservedConnections, clockAheadMs } = server;
  const advice: Advice[] = [];
  const room = maxConnections - reservedConnections;
  const wanted = connectionsWanted(config);
  const { num_init_children: places, max_pool: kept } = config;
  if (config.pool_mode === "session" && places > room) {
    advice.push({
      harm: "outage",
      message: `${name} has room for ${room} connections, and pgpool lets in ${places} clients`,
      cure: `Raise max_connections there above ${places + reservedConnections}, lower num_init_children, or let clients share connections: pool_mode = transaction.`,
    });
  } else if (wanted > room) {
    const sum =
      config.pool_mode === "session" ? ` (num_init_children × max_pool = ${places} × ${kept})` : "";
    advice.push({
      harm: "load",
      message: `${name} has room for ${room} connections, and pgpool may open ${wanted}${sum}`,
      cure: `Raise max_connections there above ${wanted + reservedConnections}, or lower these.`,
    });
  }
  if (streams(config) && !server.readsStatistics) {
    advice.push({
      harm: "blindness",
      message: `${name} does not tell "${config.sr_check_user}" how far standbys are behind`,
      cure: `GRANT pg_monitor TO "${config.sr_check_user}";`,
    });
  }
  if (streams(config) && server.inRecovery) {
    if (!server.receives) {
      advice.push({
        harm: "failover",
        message: `${name} is a standby to which nobody sends WAL, so its data grow old`,
        cure: "Its log says why: look at primary_conninfo, and at pg_hba.conf of the primary.",
      });
    } else if (server.delaySeconds > DELAY_TOLERANCE_SECONDS) {
      advice.push({
        harm: "load",
        message: `${name} is ${Math.round(server.delaySeconds)} s behind with what it has received`,
        cure: "Look for long queries there that hold up the replay (max_standby_streaming_delay), or slow disks.",
      });
    }
  }
  if (Math.abs(clockAheadMs) > CLOCK_TOLERANCE_MS) {
    const seconds = Math.round(Math.abs(clockAheadMs) / 1000);
    advice.push({
      harm: "blindness",
      message: `the clock of ${name} is ${seconds} s ${clockAheadMs > 0 ? "ahead" : "behind"}`,
      cure: "Run chrony or another NTP client on all machines: logs and delays cannot be compared.",
    });
  }
  if (server.idleSessionTimeout > 0) {
    advice.push({
      harm: "load",
      message: `${name} closes connections that are idle for ${server.idleSessionTimeout / 1000} s, and pgpool keeps idle ones`,
      cure: "Set idle_session_timeout = 0 for the users of pgpool; client_idle_limit does the same for clients.",
    });
  }
  if (streams(config) && server.walLevel === "minimal") {
    advice.push({
      harm: "failover",
      message: `${name} cannot have standbys, as its wal_level is minimal`,
      cure: "Set wal_level = replica there, and start it anew.",
    });
  }
  return advice;
}

function versionAdvice(servers: readonly ServerFacts[]): readonly Advice[] {
  const versions = [...new Set(servers.map(({ version }) => version))].sort((a, b) => a - b);
  if (versions.length < 2) return [];
  const told = versions.map((version) => `${Math.floor(version / 10_000)}.${version % 10_000}`);
  return [
    {
      harm: "note",
      message: `the servers have different versions: ${told.join(", ")}`,
      cure: "Bring them to the same minor release, standbys first.",
    },
  ];
}

function failoverAdvice(config: Config): readonly Advice[] {
  const used = config.backends.filter(isUsed);
  if (used.length < 2 || !streams(config)) return [];
  const advice: Advice[] = [];
  const isOurs = config.cluster_source === "static";
  if (isOurs && config.failover_method === "command" && config.failover_command === "") {
    advice.push({
      harm: "failover",
      message: "when the primary is lost, nothing makes another one: failover_command is empty",
      cure: "Set failover_method = promote, or a failover_command.",
    });
  }
  const unwatched = used.filter(({ health_check_period }) => health_check_period === 0);
  if (unwatched.length > 0) {
    const ids = unwatched.map(({ id }) => id).join(", ");
    advice.push({
      harm: "failover",
      message: `nobody looks whether these backends live, before a client meets a dead one: ${ids}`,
      cure: "Set health_check_period = 10 and health_check_user.",
    });
  }
  if (config.sr_check_period === 0) {
    advice.push({
      harm: "blindness",
      message: "how far standbys are behind is not measured, as sr_check_period is 0",
      cure: "Set sr_check_period = 10.",
    });
  } else if (config.delay_threshold === 0 && config.delay_threshold_by_time === 0) {
    advice.push({
      harm: "note",
      message: "reads go to standbys however far they are behind",
      cure: "Set delay_threshold_by_time, or delay_threshold.",
    });
  }
  return advice;
}

function sharesAdvice({ load_balance_mode, backends }: Config): readonly Advice[] {
  const used = backends.filter(isUsed);
  if (!load_balance_mode || used.length < 2 || used.some(({ weight }) => weight > 0)) return [];
  return [
    {
      harm: "load",
      message: "reads are not shared among the servers, as no backend_weight is set",
      cure: "Set backend_weight0 = 1, backend_weight1 = 1 and so on.",
    },
  ];
}

function watchdogAdvice(config: Config): readonly Advice[] {
  if (!config.use_watchdog) return [];
  const advice: Advice[] = [];
  const isInEtcd = config.wd_store === "etcd";
  if (isInEtcd && config.wd_etcd_endpoints.length === 1) {
    advice.push({
      harm: "failover",
      message: "only one member of etcd is known: without it no pgpool has the virtual address",
      cure: "Name all members in wd_etcd_endpoints.",
    });
  }
  if (!isInEtcd && config.wd_authkey === "" && !config.wd_ssl) {
    advice.push({
      harm: "failover",
      message: "whoever reaches the watchdog's port may join the cluster: wd_authkey is empty",
      cure: "Set the same wd_authkey on all pgpools.",
    });
  }
  const members = config.watchdogNodes.filter(({ wd_port }) => wd_port !== 0).length;
  if (members % 2 === 0) {
    advice.push({
      harm: "failover",
      message: `a cluster of ${members} pgpools has no majority when half of it is cut off`,
      cure: "Add another pgpool: an odd number of them can always decide.",
    });
  }
  return advice;
}
