/** The statements and shell commands that a switchover runs on a server, as a superuser. */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  type Journal,
  journalHeader,
  journalProposal,
  parseJournal,
  SWITCHOVER_SETTINGS,
  type SwitchoverServer,
} from "../../../core/failover/promotion/switchover.ts";
import { PARTIAL_RECORD_BYTES } from "../../../core/failover/replication/stuck_replay.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";

/** Relative to the data directory. */
const JOURNAL = "pgpool_switchover";

/** The control file lags after a promotion, so the timeline comes from the WAL file names. */
const serverSql = `SELECT pg_catalog.pg_is_in_recovery(),
  (pg_catalog.pg_stat_file('standby.signal', true)).size IS NOT NULL,
  (SELECT system_identifier FROM pg_catalog.pg_control_system()),
  (SELECT max(('x' || substr(name, 1, 8))::bit(32)::int)
    FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'),
  EXISTS (SELECT FROM pg_catalog.pg_stat_wal_receiver WHERE status = 'streaming'),
  pg_catalog.pg_read_file('${JOURNAL}', 0, 1024, true),
  ${SWITCHOVER_SETTINGS.map((name) => `pg_catalog.current_setting('${name}', true)`)}`;

export async function queryServer(backend: Backend): Promise<SwitchoverServer> {
  const [row = []] = await queryRows(backend, serverSql);
  const [inRecovery, hasSignal, systemIdentifier = "", timeline, streams, journal, ...values] = row;
  return {
    node: backend.node,
    role: inRecovery === "t" ? "standby" : hasSignal === "t" ? "demoting" : "primary",
    systemIdentifier,
    timeline: Number(timeline),
    isStreaming: streams === "t",
    settings: new Map(SWITCHOVER_SETTINGS.map((name, i) => [name, values[i] ?? ""])),
    journal: parseJournal(journal ?? ""),
  };
}

/** The end of the server's WAL. A demoted server accepts connections only after replaying all of it. */
export async function queryWalEnd(backend: Backend): Promise<string> {
  const [row] = await queryRows(
    backend,
    `SELECT CASE WHEN pg_catalog.pg_is_in_recovery() THEN pg_catalog.pg_last_wal_replay_lsn()
       ELSE pg_catalog.pg_current_wal_flush_lsn() END`,
  );
  return row?.[0] ?? "";
}

/** How many bytes before `lsn` the standby has not replayed. */
export async function queryLag(backend: Backend, lsn: string): Promise<bigint> {
  const sql = `SELECT pg_catalog.pg_wal_lsn_diff(${literal(lsn)}, pg_catalog.pg_last_wal_replay_lsn())`;
  const [row] = await queryRows(backend, sql);
  return BigInt(row?.[0] ?? 0);
}

export async function hasReplayed(backend: Backend, lsn: string): Promise<boolean> {
  const sql = `SELECT pg_catalog.pg_last_wal_replay_lsn() >= ${literal(lsn)}`;
  const [row] = await queryRows(backend, sql);
  return row?.[0] === "t";
}

/**
 * Like `hasReplayed`, when no checkpoint precedes `lsn`. WAL that ends on a page boundary may then
 * end in a partial record, which cannot be replayed yet. Throws if replay is paused.
 */
export async function isKeepingUp(backend: Backend, lsn: string): Promise<boolean> {
  const [[isPaused, isReplayed] = []] = await queryRows(
    backend,
    `SELECT pg_catalog.pg_is_wal_replay_paused(), lsn - pg_catalog.pg_last_wal_replay_lsn() <=
       CASE (lsn - '0/0') % pg_catalog.current_setting('wal_block_size')::int
         WHEN 0 THEN ${PARTIAL_RECORD_BYTES} ELSE 0 END
     FROM CAST(${literal(lsn)} AS pg_catalog.pg_lsn) AS lsn`,
  );
  if (isPaused === "t") throw new Error(`WAL replay is paused on node ${backend.node}`);
  return isReplayed === "t";
}

/** Whether the primary has archived its completed WAL segments up to `lsn`, or need not. */
export async function hasArchived(backend: Backend, lsn: string): Promise<boolean> {
  const pending = await queryRows(
    backend,
    `SELECT name FROM pg_catalog.pg_ls_archive_statusdir()
     WHERE pg_catalog.current_setting('archive_mode') = 'on' AND name ~ '^[0-9A-F]{24}[.]ready$'
       AND substr(name, 1, 24) COLLATE "C" <= pg_catalog.pg_walfile_name(${literal(lsn)}) LIMIT 1`,
  );
  return pending.length === 0;
}

/** The application names of the standbys that acknowledge commits. */
export async function querySynchronousStandbys(backend: Backend): Promise<readonly string[]> {
  const rows = await queryRows(
    backend,
    `SELECT application_name FROM pg_catalog.pg_stat_replication
     WHERE state = 'streaming' AND sync_state IN ('sync', 'quorum')`,
  );
  return rows.map(([name = ""]) => name);
}

/** A reload also makes a disconnected standby retry without waiting for wal_retrieve_retry_interval. */
export async function reload(backend: Backend): Promise<void> {
  await queryRows(backend, "SELECT pg_catalog.pg_reload_conf()");
}

export async function setPrimaryConninfo(backend: Backend, conninfo: string): Promise<void> {
  await queryRows(backend, `ALTER SYSTEM SET primary_conninfo = ${literal(conninfo)}`);
  await reload(backend);
}

/** Skips commits that wait for a standby: terminating one would make it visible. */
export async function terminateClients(backend: Backend): Promise<void> {
  await queryRows(
    backend,
    `SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
     WHERE backend_type = 'client backend' AND pid <> pg_catalog.pg_backend_pid()
       AND wait_event IS DISTINCT FROM 'SyncRep'`,
  );
}

/** Drops the inactive ones among these slots. True if none remains. */
export async function dropSlots(backend: Backend, names: readonly string[]): Promise<boolean> {
  const slots = `pg_catalog.pg_replication_slots
    WHERE slot_type = 'physical' AND slot_name = ANY (ARRAY[${names.map(literal)}]::name[])`;
  const drop = `SELECT pg_catalog.pg_drop_replication_slot(slot_name) FROM ${slots} AND NOT active`;
  await queryRows(backend, drop);
  return (await queryRows(backend, `SELECT 1 FROM ${slots}`)).length === 0;
}

/**
 * Restarts the primary as a standby, unless the switchover was rolled back. When a backend quits,
 * the postmaster restarts all its children, and recovery finds standby.signal. A clean shutdown
 * would end the postmaster, and under systemd or in a container nothing could start it again.
 */
export async function demote(backend: Backend, journal: Journal): Promise<void> {
  const [row] = await queryRows(backend, "SELECT pg_catalog.pg_backend_pid()");
  const isUndecided = `test "$(cat ${JOURNAL})" = "${journalHeader(journal)}"`;
  const quit = `kill -QUIT ${Number(row?.[0])} || { rm standby.signal; exit 1; }`;
  try {
    await runProgram(backend, `${isUndecided} && touch standby.signal && { ${quit}; }`);
  } catch (error) {
    // Success closes the connection.
    if (error instanceof BackendRefused) throw error;
  }
}

export const createJournal = (backend: Backend, journal: Journal): Promise<void> =>
  runProgram(backend, `echo "${journalHeader(journal)}" > ${JOURNAL} && sync ${JOURNAL} .`);

/** Another pgpool may have proposed first, so the journal must be read again afterwards. */
export const proposePrimary = (backend: Backend, journal: Journal, node: NodeId): Promise<void> =>
  runProgram(
    backend,
    `${isCurrent(journal)} && echo "${journalProposal(node)}" >> ${JOURNAL} && sync ${JOURNAL}`,
  );

export const removeJournal = (backend: Backend, journal: Journal): Promise<void> =>
  runProgram(backend, `if ${isCurrent(journal)}; then rm ${JOURNAL}; fi`);

const isCurrent = (journal: Journal): string => `grep -qsx "${journalHeader(journal)}" ${JOURNAL}`;

/** The comment explains the restart in the server log. */
async function runProgram(backend: Backend, command: string): Promise<void> {
  const copy = `COPY (SELECT WHERE false) TO PROGRAM ${literal(command)}`;
  await queryRows(backend, `/* pgpool switchover */ ${copy}`);
}
