/** The queries of `pgpool doctor` about a PostgreSQL server. They need no privileges. */
import { BackendRefused } from "../../core/auth/client.ts";
import type { ServerInfo } from "../../core/failover/diagnosis/diagnosis.ts";
import { isStreaming } from "../../proxy/failover/health/probes.ts";
import { querySettings } from "../../proxy/failover/replication/setting_queries.ts";
import type { Backend } from "../../proxy/server/backend.ts";
import { queryRows } from "../../proxy/server/backend_query.ts";

const SERVER_INFO_QUERY = `
  SELECT current_setting('server_version_num'),
         pg_is_in_recovery(),
         current_setting('max_connections'),
         current_setting('superuser_reserved_connections')::int
           + coalesce(current_setting('reserved_connections', true)::int, 0),
         pg_has_role(current_user, 'pg_read_all_stats', 'MEMBER'),
         extract(epoch FROM pg_postmaster_start_time()),
         extract(epoch FROM clock_timestamp()) * 1000,
         coalesce((SELECT setting FROM pg_settings WHERE name = 'idle_session_timeout'), '0'),
         current_setting('wal_level'),
         current_setting('hot_standby_feedback')`;

const SYSTEM_ID_QUERY = "SELECT system_identifier FROM pg_control_system()";
/** After a restart, the received position can be behind the replayed one. */
const REPLAY_LAG_QUERY = `
  SELECT extract(epoch FROM now() - pg_last_xact_replay_timestamp())
  WHERE pg_last_wal_receive_lsn() > pg_last_wal_replay_lsn()`;

export async function readServerInfo(
  server: Backend,
  name: string,
  customSettings: readonly string[],
): Promise<ServerInfo> {
  const sentAt = Date.now();
  const [row = []] = await queryRows(server, SERVER_INFO_QUERY);
  const now = (sentAt + Date.now()) / 2;
  const number = (at: number) => Number(row[at] ?? 0);
  const inRecovery = row[1] === "t";
  return {
    node: server.node,
    name,
    version: number(0),
    inRecovery,
    maxConnections: number(2),
    reservedConnections: number(3),
    canReadStats: row[4] === "t",
    startedAt: row[5] ?? "",
    clockAheadMs: number(6) - now,
    idleSessionTimeout: number(7),
    walLevel: row[8] ?? "",
    hotStandbyFeedback: row[9] === "on",
    settings: await querySettings(server, customSettings, new Set()),
    systemId: await optionalValue(server, SYSTEM_ID_QUERY),
    isReceivingWal: inRecovery && (await isStreaming(server)) !== false,
    delaySeconds: inRecovery ? Number((await optionalValue(server, REPLAY_LAG_QUERY)) ?? 0) : 0,
  };
}

/** Managed services revoke or omit some WAL and control functions. */
async function optionalValue(server: Backend, sql: string): Promise<string | undefined> {
  try {
    return (await queryRows(server, sql))[0]?.[0];
  } catch (error) {
    if (error instanceof BackendRefused) return undefined;
    throw error;
  }
}
