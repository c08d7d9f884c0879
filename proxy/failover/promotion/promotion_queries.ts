/** The queries with which built-in promotion reads the state of the servers. */

import type { Log } from "../../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { WalActivity } from "../../../core/failover/primary/wal_hang.ts";
import type {
  PrimaryInfo,
  StandbyReport,
} from "../../../core/failover/promotion/promotion_input.ts";
import { parseConninfo } from "../../../core/failover/servers/conninfo.ts";
import { parseLsn } from "../../../core/failover/servers/lsn.ts";
import {
  hasRecoveryTargetSql,
  idleReplayLsnSql,
  serverIdSql,
} from "../../../core/failover/servers/timeline.ts";
import { fencedPrimaryOf } from "../../../core/failover/synchronous/synchronous_fencing.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import type { InternalLogin } from "../../server/connection.ts";
import type { Address } from "../servers/backend_lookup.ts";
import { awaitsStreamSql, blockedReplaySql, isRestoringSql } from "./promotion_replay.ts";

export type WithNode = <T>(node: NodeId, run: (backend: Backend) => Promise<T>) => Promise<T>;

export type ServerAccess = {
  readonly config: () => Config;
  readonly state: () => ClusterState;
  readonly log: Log;
  readonly signal: AbortSignal;
  /** Runs on a new connection with `promotionLogin`, under a timeout. */
  readonly withNode: WithNode;
  /** Like `withNode`, on a persistent connection. For periodic queries that leave no session state. */
  readonly monitor: WithNode;
};

/** The user for promotions: recovery_user, which is a superuser, else sr_check_user. */
export function promotionLogin(config: Config): InternalLogin {
  const hasRecoveryUser = config.recovery_user !== "";
  return {
    user: hasRecoveryUser ? config.recovery_user : config.sr_check_user,
    password: hasRecoveryUser ? config.recovery_password : config.sr_check_password,
    database: hasRecoveryUser ? config.recovery_database || "postgres" : config.sr_check_database,
    applicationName: "pgpool",
    parameter: hasRecoveryUser ? "recovery_user" : "sr_check_user",
  };
}

export type PrimaryReport = PrimaryInfo & WalActivity & { readonly serverId: string };

/** A setting for this session's role or database hides the server's default. */
const asyncCommitSql = `SELECT CASE WHEN setting IN ('off', 'local') THEN 'synchronous_commit is ' || setting
    ELSE 'the default of synchronous_commit is hidden by a ' || source || ' setting' END
  FROM pg_catalog.pg_settings WHERE name = 'synchronous_commit'
    AND (setting IN ('off', 'local') OR source IN ('database', 'user', 'database user'))
  UNION ALL SELECT 'a role or database has ' || item
  FROM pg_catalog.pg_db_role_setting, pg_catalog.unnest(setconfig) AS item
  WHERE item ~* '^synchronous_commit=(off|local|false|no|0)$' LIMIT 1`;

/** Returns undefined for a standby. */
export async function queryPrimaryInfo(backend: Backend): Promise<PrimaryReport | undefined> {
  const [row] = await queryRows(
    backend,
    `SELECT NOT pg_catalog.pg_is_in_recovery(),
       (SELECT system_identifier FROM pg_catalog.pg_control_system()),
       CASE WHEN NOT pg_catalog.pg_is_in_recovery()
         THEN substr(pg_catalog.pg_walfile_name(pg_catalog.pg_current_wal_lsn()), 1, 8) END,
       pg_catalog.current_setting('synchronous_standby_names'), (${asyncCommitSql}),
       ${serverIdSql}`,
  );
  if (row?.[0] !== "t") return undefined;
  const rows = await queryRows(
    backend,
    "SELECT application_name, sync_state FROM pg_catalog.pg_stat_replication",
  );
  // Queried last, so that the LSN covers every commit acknowledged by a standby that has
  // disconnected.
  const activity = await queryWalActivity(backend);
  const names = rows.map(([name]) => name?.toLowerCase() ?? "");
  return {
    ...activity,
    serverId: row[5] ?? "",
    node: backend.node,
    systemIdentifier: row[1] ?? "",
    timeline: Number.parseInt(row[2] ?? "0", 16),
    syncNames: row[3] ?? "",
    syncStates: new Map(rows.map(([name, state]) => [name ?? "", state ?? ""])),
    asyncCommit: row[4],
    duplicateNames: names.filter((name, at) => names.indexOf(name) < at),
  };
}

/** The case and suffix of these wait events depend on the version. */
const walActivitySql = `SELECT pg_catalog.pg_current_wal_flush_lsn(), EXISTS (SELECT FROM pg_catalog.pg_stat_activity
  WHERE wait_event ~* '^WAL(Write|WriteLock|Sync|InitWrite|InitSync)$')`;

/** Fails on a standby. Other users' wait events require pg_read_all_stats. */
export async function queryWalActivity(backend: Backend): Promise<WalActivity> {
  const [[lsn, isWritingWal] = []] = await queryRows(backend, walActivitySql);
  return { lsn: parseLsn(lsn) ?? 0n, isWritingWal: isWritingWal === "t" };
}

/**
 * Reports the newest timeline the standby has reached. The control file lags until the next
 * restartpoint, minutes later, and an exited walreceiver shows nothing, but received WAL file names
 * start with the timeline. (A history file proves nothing: a standby fetches it even if it cannot
 * follow.) A standby requests WAL only after replaying all it had at startup. Only a shutdown
 * checkpoint is its own redo point: an online one follows a record of the running transactions.
 */
const reportSql = `SELECT pg_catalog.pg_is_in_recovery(),
  (SELECT system_identifier FROM pg_catalog.pg_control_system()),
  GREATEST((SELECT received_tli FROM pg_catalog.pg_stat_wal_receiver),
    (SELECT timeline_id FROM pg_catalog.pg_control_checkpoint()),
    (SELECT min_recovery_end_timeline FROM pg_catalog.pg_control_recovery()),
    (SELECT max(('x' || substr(name, 1, 8))::bit(32)::int)
      FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$')),
  GREATEST(pg_catalog.pg_last_wal_receive_lsn(), pg_catalog.pg_last_wal_replay_lsn()),
  pg_catalog.has_function_privilege('pg_catalog.pg_promote(boolean, integer)', 'execute'),
  receiver.pid IS NOT NULL AND COALESCE(receiver.status, 'streaming') = 'streaming',
  receiver.sender_host, receiver.sender_port,
  ${hasRecoveryTargetSql},
  pg_catalog.pg_last_wal_receive_lsn() IS NULL AND CASE WHEN pg_catalog.pg_has_role('pg_read_all_settings', 'USAGE')
    THEN pg_catalog.current_setting('primary_conninfo') <> '' ELSE true END,
  receiver.latest_end_lsn,
  CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_is_wal_replay_paused()
    OR pg_catalog.current_setting('recovery_min_apply_delay') <> '0' END,
  (SELECT checkpoint_lsn FROM pg_catalog.pg_control_checkpoint() WHERE checkpoint_lsn = redo_lsn),
  pg_catalog.pg_last_wal_replay_lsn(), EXISTS (${blockedReplaySql}), ${idleReplayLsnSql},
  ${isRestoringSql}, ${awaitsStreamSql}
  FROM (SELECT) AS this LEFT JOIN pg_catalog.pg_stat_wal_receiver AS receiver ON true`;

/** pg_stat_wal_receiver omits a walreceiver that is still connecting. */
const receiverSql = `SELECT (SELECT setting FROM pg_catalog.pg_settings WHERE name = 'primary_conninfo'),
  pg_catalog.current_setting('cluster_name'),
  pg_catalog.current_setting('is_superuser')::bool AND pg_catalog.current_setting('server_version_num')::int >= 130000,
  EXISTS (SELECT FROM pg_catalog.pg_stat_activity WHERE backend_type = 'walreceiver'),
  CASE WHEN pg_catalog.current_setting('allow_alter_system', true) = 'off' THEN 'allow_alter_system is off'
    WHEN (SELECT source FROM pg_catalog.pg_settings WHERE name = 'primary_conninfo') = 'command line'
    THEN 'primary_conninfo is set on its command line' END`;

/**
 * After a syntax error or an unknown parameter, a reload applies nothing. An invalid value affects only
 * its own parameter. Requires a superuser.
 */
const configErrorSql = `WITH files AS (SELECT * FROM pg_catalog.pg_file_settings)
  SELECT pg_catalog.concat(error, ' in file "' || sourcefile || '" line ' || sourceline) FROM files
  WHERE error IS NOT NULL AND NOT EXISTS (SELECT FROM files WHERE applied) ORDER BY seqno LIMIT 1`;

export type ServerReport = StandbyReport & { readonly inRecovery: boolean };

type RawReport = Omit<ServerReport, "streaming"> & {
  /** See `StandbyWal`. */
  readonly idleReplayLsn: bigint | undefined;
  /** The upstream server; undefined if not streaming, "hidden" if the user lacks the privilege. */
  readonly source: Address | "hidden" | undefined;
};

export async function reportOf(backend: Backend): Promise<RawReport | undefined> {
  // Queried first, so that the position of a disconnected standby is final.
  const [receiver = []] = await queryRows(backend, receiverSql);
  const conninfo = parseConninfo(receiver[0] ?? "");
  const [row] = await queryRows(backend, reportSql);
  const inRecovery = row?.[0] === "t";
  const lsn = inRecovery ? parseLsn(row[3]) : 0n;
  if (row === undefined || lsn === undefined) return undefined;
  const mayDisconnect = receiver[2] === "t";
  const [[configError] = []] = mayDisconnect ? await queryRows(backend, configErrorSql) : [];
  const [host, port] = [row[6], Number(row[7])];
  const source = host === undefined || !(port > 0) ? "hidden" : { host, port };
  return {
    node: backend.node,
    systemIdentifier: row[1] ?? "",
    timeline: Number(row[2] ?? 0),
    inRecovery,
    lsn,
    source: row[5] === "t" ? source : undefined,
    mayPromote: row[4] === "t",
    hasTarget: row[8] === "t",
    isEndUnknown: row[9] === "t",
    upstreamLsn: parseLsn(row[10]),
    isDelayed: row[11] === "t",
    shutdownCheckpoint: parseLsn(row[12]),
    replayLsn: parseLsn(row[13]),
    isReplayBlocked: row[14] === "t",
    idleReplayLsn: parseLsn(row[15]),
    isRestoring: row[16] === "t",
    awaitsStream: row[17] === "t",
    applicationName: conninfo?.get("application_name") || receiver[1] || "walreceiver",
    mayDisconnect,
    configError,
    repointBlocker: receiver[4],
    fencedPrimary: inRecovery ? fencedPrimaryOf(conninfo) : undefined,
    hasReceiver: receiver[3] === "t",
  };
}
