/**
 * Detects stuck replay and ends recovery conflicts during a failover. While replay waits for a query or
 * for restore_command, a standby can neither be promoted nor apply a new primary_conninfo.
 */

import { setTimeout } from "node:timers/promises";
import { BackendRefused } from "../../../core/auth/client.ts";
import type { Log } from "../../../core/base/ports.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { reasonOf } from "../../server/connection.ts";

/** The startup process, if it waits for a query. PostgreSQL 12 does not show snapshot conflicts. */
export const blockedReplaySql = `SELECT pid, wait_event_type FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'startup'
    AND (wait_event_type IN ('Lock', 'BufferPin') OR wait_event LIKE 'RecoveryConflict%')`;

/** This wait event exists since PostgreSQL 15. */
export const isRestoringSql = `EXISTS (SELECT FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'startup' AND wait_event = 'RestoreCommand')`;

/** Before PostgreSQL 13, this event meant that no WAL was available from any source. */
export const awaitsStreamSql = `EXISTS (SELECT FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'startup' AND wait_event = 'RecoveryWalStream'
    AND pg_catalog.current_setting('server_version_num')::int >= 130000)`;

const RESTORE_TIMEOUT_MS = 2000;
const RESTORE_POLL_MS = 20;

/** Whether restore_command runs for the whole timeout while no WAL is replayed. */
export async function detectStuckRestore(
  backend: Backend,
  timeoutMs = RESTORE_TIMEOUT_MS,
): Promise<boolean> {
  const sql = `SELECT ${isRestoringSql}, pg_catalog.pg_last_wal_replay_lsn()`;
  const deadline = performance.now() + timeoutMs;
  let firstLsn: string | undefined;
  for (;;) {
    const [[isRestoring, lsn] = []] = await queryRows(backend, sql);
    firstLsn ??= lsn;
    if (isRestoring !== "t" || lsn !== firstLsn) return false;
    if (performance.now() >= deadline) return true;
    await setTimeout(RESTORE_POLL_MS);
  }
}

/** Requires a superuser. The startup process removes the file when it begins the promotion. */
export async function hasPendingPromotion(backend: Backend): Promise<boolean> {
  const [row] = await queryRows(
    backend,
    `SELECT (pg_catalog.pg_stat_file('promote', true)).size IS NOT NULL OR EXISTS (
       SELECT FROM pg_catalog.pg_stat_activity WHERE wait_event = 'RecoveryEndCommand')`,
  );
  return row?.[0] === "t";
}

/** pg_blocking_pids() returns nothing for the startup process. */
const lockHoldersSql = `SELECT held.pid
  FROM pg_catalog.pg_locks AS awaited JOIN pg_catalog.pg_locks AS held USING (database, relation)
  WHERE awaited.pid = startup.pid AND NOT awaited.granted AND held.granted`;

/** PostgreSQL names only the holders of locks. In other conflicts, any old snapshot may be the cause. */
const terminateSql = `SELECT pg_catalog.pg_terminate_backend(client.pid)
  FROM (${blockedReplaySql}) AS startup, pg_catalog.pg_stat_activity AS client
  WHERE client.backend_type = 'client backend' AND client.pid <> pg_catalog.pg_backend_pid()
    AND client.xact_start < pg_catalog.now() - interval '1 second'
    AND CASE WHEN startup.wait_event_type = 'Lock'
      THEN client.pid IN (${lockHoldersSql})
      ELSE client.backend_xmin IS NOT NULL END`;

/** Returns false if the server refuses, which only delays the failover. */
export async function unblockReplay(backend: Backend, log: Log): Promise<boolean> {
  const sessions = `sessions that block replay on node ${backend.node}`;
  try {
    const { length } = await queryRows(backend, terminateSql);
    if (length > 0) log.write("LOG", `terminated ${sessions}`, { detail: `sessions: ${length}` });
    return true;
  } catch (error) {
    if (!(error instanceof BackendRefused)) throw error;
    log.write("WARNING", `could not terminate ${sessions}`, { detail: reasonOf(error) });
    return false;
  }
}
