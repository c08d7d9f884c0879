/** Finds problems in the configuration and server state for `pgpool doctor`, most severe first. */

import { type NodeId, replicates } from "../../base/state.ts";
import { limitsAllModes } from "../../config/pool_limits.ts";
import { type Config, isUsed } from "../../config/schema.ts";
import { promotesInternally } from "../promotion/promotion_limits.ts";
import {
  DIFFERENCE_HINT,
  describeDifference,
  differingSettings,
  effectOfDifference,
  type SettingValues,
} from "../replication/result_settings.ts";
import { FEEDBACK_HINT, feedbackWarning, receivesReads } from "../replication/standby_feedback.ts";
import { describeFault } from "./faults.ts";

/** In descending order of severity. */
const impacts = [
  "outage",
  "data",
  "failover",
  "security",
  "configuration",
  "load",
  "monitoring",
  "note",
] as const;
export type Impact = (typeof impacts)[number];

export type Advice = {
  readonly impact: Impact;
  readonly message: string;
  readonly fix: string;
};

/** One server's state, queried as sr_check_user. */
export type ServerInfo = {
  readonly node: NodeId;
  /** Such as `backend 0 (db0:5432)`. */
  readonly name: string;
  /** As server_version_num. */
  readonly version: number;
  readonly inRecovery: boolean;
  readonly maxConnections: number;
  /** The sum of superuser_reserved_connections and reserved_connections. */
  readonly reservedConnections: number;
  /** Whether the user can read all columns of pg_stat_replication. */
  readonly canReadStats: boolean;
  /** The system identifier, which is the same for a primary and its standbys. Undefined if unreadable. */
  readonly systemId: string | undefined;
  /** The postmaster start time, which identifies a server that has several addresses. */
  readonly startedAt: string;
  /** How far its clock is ahead of that of this machine, in milliseconds. */
  readonly clockAheadMs: number;
  /** In milliseconds; 0 means disabled. */
  readonly idleSessionTimeout: number;
  readonly walLevel: string;
  readonly hotStandbyFeedback: boolean;
  readonly settings: SettingValues;
  /** For a standby: false if its WAL receiver is known not to run. */
  readonly isReceivingWal: boolean;
  /** For a standby: how many seconds it lags in replaying the received WAL. */
  readonly delaySeconds: number;
};

export function diagnose(
  config: Config,
  servers: readonly ServerInfo[],
  customSettings: readonly string[] = [],
): readonly Advice[] {
  const advice = [
    ...rolesAdvice(config, servers),
    ...servers.flatMap((server) => serverAdvice(config, server)),
    ...settingAdvice(config, servers, customSettings),
    ...versionAdvice(servers),
    ...failoverAdvice(config),
    ...weightAdvice(config),
    ...watchdogAdvice(config),
    ...partitionAdvice(config),
  ];
  return sortBySeverity(advice);
}

export const sortBySeverity = <T extends Pick<Advice, "impact">>(
  advice: readonly T[],
): readonly T[] => advice.toSorted((a, b) => impacts.indexOf(a.impact) - impacts.indexOf(b.impact));

const isStreamingMode = ({ backend_clustering_mode: mode }: Config): boolean =>
  mode === "streaming_replication";

const hasStandbys = (config: Config): boolean =>
  isStreamingMode(config) && config.backends.filter(isUsed).length > 1;

function rolesAdvice(config: Config, servers: readonly ServerInfo[]): readonly Advice[] {
  if (!isStreamingMode(config) || servers.length === 0) return [];
  const advice: Advice[] = [];
  const primaries = servers.filter(({ inRecovery }) => !inRecovery);
  if (primaries.length === 0) {
    advice.push({
      impact: "outage",
      message: "no reachable server is a primary, so writes fail",
      fix: "Make sure that the primary is down, not just overloaded or unreachable. Then promote a standby, or set failover_method = promote.",
    });
  }
  if (new Set(primaries.map(({ startedAt }) => startedAt)).size > 1) {
    advice.push({
      ...describeFault({ kind: "split_brain", names: primaries.map(({ name }) => name) }),
      fix: 'Keep the one with the correct data. Stop the others, and run "pgpool rejoin -D DATADIR --application-name NAME URL" on their hosts.',
    });
  }
  // With one primary, `checkForeignServers` names the others.
  if (
    primaries.length !== 1 &&
    new Set(servers.flatMap(({ systemId }) => systemId ?? [])).size > 1
  ) {
    advice.push({
      impact: "data",
      message: "the servers have different system identifiers, so they are not one cluster",
      fix: "Check the backend addresses, or rebuild the standbys with pg_basebackup or pcp_recovery_node.",
    });
  }
  return advice;
}

const usesSlots = (config: Config): boolean =>
  config.pool_mode === "session" && !limitsAllModes(config);

/** Per server. */
function maxBackendConnections(config: Config): number {
  const { num_init_children, max_pool, max_server_connections, default_pool_size } = config;
  return usesSlots(config)
    ? num_init_children * max_pool
    : max_server_connections ||
        default_pool_size + Math.min(config.stall_reserve_size, default_pool_size);
}

const CLOCK_TOLERANCE_MS = 2000;
const DELAY_TOLERANCE_SECONDS = 30;

function serverAdvice(config: Config, server: ServerInfo): readonly Advice[] {
  const { name, maxConnections, reservedConnections, clockAheadMs } = server;
  const advice: Advice[] = [];
  const available = maxConnections - reservedConnections;
  const required = maxBackendConnections(config);
  const { num_init_children: maxClients, max_pool: maxPool } = config;
  if (usesSlots(config) && maxClients > available) {
    advice.push({
      impact: "outage",
      message: `${name} allows ${available} connections, but pgpool accepts ${maxClients} clients`,
      fix: `Raise max_connections above ${maxClients + reservedConnections}, lower num_init_children, or set pool_mode = transaction.`,
    });
  } else if (required > available) {
    const limit =
      config.max_server_connections > 0 ? "max_server_connections" : "default_pool_size";
    const formula = usesSlots(config)
      ? ` (num_init_children × max_pool = ${maxClients} × ${maxPool})`
      : "";
    advice.push({
      impact: "load",
      message: `${name} allows ${available} connections, but pgpool may open ${required}${formula}`,
      fix: `Raise max_connections above ${required + reservedConnections}, or lower ${usesSlots(config) ? "num_init_children or max_pool" : limit}.`,
    });
  }
  if (hasStandbys(config) && !server.inRecovery && !server.canReadStats) {
    advice.push({
      impact: "monitoring",
      message: `user "${config.sr_check_user}" cannot read pg_stat_replication on ${name}`,
      fix: `To see replication state and time-based lag, run: GRANT pg_monitor TO "${config.sr_check_user}";`,
    });
  }
  if (isStreamingMode(config) && server.inRecovery) {
    if (!server.isReceivingWal) {
      advice.push({
        ...describeFault({ kind: "not_streaming", name }),
        fix: `Check its log, its primary_conninfo, and the primary's pg_hba.conf. If it has diverged, stop it and run "pgpool rejoin -D DATADIR --application-name NAME URL" on its host.`,
      });
    } else if (server.delaySeconds > DELAY_TOLERANCE_SECONDS) {
      advice.push({
        impact: "load",
        message: `${name} has a replay lag of ${Math.round(server.delaySeconds)} s`,
        fix: "Look for long queries that block WAL replay (max_standby_streaming_delay), or slow disks.",
      });
    }
  }
  if (server.inRecovery && !server.hotStandbyFeedback && receivesReads(config, server.node))
    advice.push({ impact: "load", message: feedbackWarning(name), fix: FEEDBACK_HINT });
  if (Math.abs(clockAheadMs) > CLOCK_TOLERANCE_MS) {
    const seconds = Math.round(Math.abs(clockAheadMs) / 1000);
    advice.push({
      impact: "monitoring",
      message: `the clock of ${name} is ${seconds} s ${clockAheadMs > 0 ? "ahead" : "behind"}`,
      fix: "Run chrony or another NTP client on all hosts, so that timestamps are comparable.",
    });
  }
  if (server.idleSessionTimeout > 0) {
    advice.push({
      impact: "load",
      message: `${name} closes pooled connections after ${server.idleSessionTimeout / 1000} s (idle_session_timeout)`,
      fix: "Set idle_session_timeout = 0 for the users of pgpool; client_idle_limit does the same for clients.",
    });
  }
  if (hasStandbys(config) && server.walLevel === "minimal") {
    advice.push({
      impact: "failover",
      message: `${name} cannot have standbys, as its wal_level is minimal`,
      fix: "Set wal_level = replica, and restart the server.",
    });
  }
  return advice;
}

function settingAdvice(
  config: Config,
  servers: readonly ServerInfo[],
  customSettings: readonly string[],
): readonly Advice[] {
  const isLogical = config.backend_clustering_mode === "logical_replication";
  const primary = servers.find(({ node, inRecovery }) =>
    isLogical ? config.backends[node]?.flag.alwaysPrimary : isStreamingMode(config) && !inRecovery,
  );
  if (primary === undefined) return [];
  return servers.flatMap(({ name, settings }) =>
    differingSettings(settings, primary.settings, customSettings).map(
      (difference): Advice => ({
        impact: "configuration",
        message: describeDifference(name, difference),
        fix: `${effectOfDifference(difference)} ${DIFFERENCE_HINT}`,
      }),
    ),
  );
}

function versionAdvice(servers: readonly ServerInfo[]): readonly Advice[] {
  const versions = [...new Set(servers.map(({ version }) => version))].sort((a, b) => a - b);
  if (versions.length < 2) return [];
  const labels = versions.map((version) => `${Math.floor(version / 10_000)}.${version % 10_000}`);
  return [
    {
      impact: "note",
      message: `the servers have different versions: ${labels.join(", ")}`,
      fix: "Upgrade them to the same minor release, standbys first.",
    },
  ];
}

function failoverAdvice(config: Config): readonly Advice[] {
  const used = config.backends.filter(isUsed);
  if (used.length < 2 || !isStreamingMode(config)) return [];
  const advice: Advice[] = [];
  const isStatic = config.cluster_source === "static";
  if (isStatic && config.failover_method === "command" && config.failover_command === "") {
    advice.push({
      impact: "failover",
      message: "no standby is promoted when the primary fails: failover_command is empty",
      fix: "Set failover_method = promote, or a failover_command. If a managed service or another tool promotes, set failover_method = external.",
    });
  }
  const isBuiltIn = config.failover_method === "promote" && config.failover_command === "";
  if (!config.auto_promote && !isBuiltIn) {
    advice.push({
      impact: "configuration",
      message: "auto_promote = off has no effect: it suspends only built-in promotion",
      fix: "Clear failover_command, or pause the cluster manager.",
    });
  }
  const unchecked = used.filter(({ health_check_period }) => health_check_period === 0);
  if (unchecked.length > 0) {
    const ids = unchecked.map(({ id }) => id).join(", ");
    advice.push({
      impact: "failover",
      message: `health checks are disabled for backends ${ids}`,
      fix: "Set health_check_period = 10 and health_check_user.",
    });
  }
  if (config.sr_check_period === 0) {
    advice.push({
      impact: "monitoring",
      message: "replication lag is not measured: sr_check_period is 0",
      fix: "Set sr_check_period = 10.",
    });
  } else if (
    config.load_balance_mode &&
    config.read_consistency === "eventual" &&
    config.delay_threshold === 0 &&
    config.delay_threshold_by_time === 0
  ) {
    advice.push({
      impact: "note",
      message: "reads go to standbys regardless of replication lag",
      fix: "Set delay_threshold_by_time, or delay_threshold.",
    });
  }
  return advice;
}

function weightAdvice({ load_balance_mode, backends }: Config): readonly Advice[] {
  const used = backends.filter(isUsed);
  if (!load_balance_mode || used.length < 2 || used.some(({ weight }) => weight > 0)) return [];
  return [
    {
      impact: "load",
      message: "reads are not load balanced: no backend_weight is set",
      fix: "Set backend_weight0 = 1, backend_weight1 = 1 and so on.",
    },
  ];
}

/** Only a note, because doctor cannot see whether other pgpools use the same servers. */
function partitionAdvice(config: Config): readonly Advice[] {
  if (config.use_watchdog || config.backends.filter(isUsed).length < 2) return [];
  const promotes =
    isStreamingMode(config) &&
    (config.failover_method === "promote" || config.failover_command !== "");
  if (!promotes && !replicates({ mode: config.backend_clustering_mode })) return [];
  return [
    {
      impact: "note",
      message: "several pgpools need the watchdog or etcd to be safe in a network partition",
      fix: "Without a quorum each one fails over independently, which can cause split brain. If another pgpool uses these servers, set use_watchdog = on, optionally with wd_store = etcd.",
    },
  ];
}

function watchdogAdvice(config: Config): readonly Advice[] {
  if (!config.use_watchdog) return [];
  const advice: Advice[] = [];
  const isInEtcd = config.wd_store === "etcd";
  if (isInEtcd && config.wd_etcd_endpoints.length === 1) {
    advice.push({
      impact: "failover",
      message: "only one etcd endpoint is configured: if it fails, no pgpool is the leader",
      fix: "List all etcd members in wd_etcd_endpoints.",
    });
  }
  if (!isInEtcd && config.wd_authkey === "" && !config.wd_ssl) {
    advice.push({
      impact: "failover",
      message: "the watchdog port accepts unauthenticated nodes: wd_authkey is empty",
      fix: "Set the same wd_authkey on all pgpools.",
    });
  }
  const members = config.watchdogNodes.filter(({ wd_port }) => wd_port !== 0).length;
  const breaksTies = isInEtcd && promotesInternally(config);
  if (members % 2 === 0 && !breaksTies) {
    advice.push({
      impact: "failover",
      message: `a cluster of ${members} pgpools has no quorum in an even network partition`,
      fix: "Run an odd number of pgpools, or use etcd with built-in promotion.",
    });
  }
  return advice;
}
