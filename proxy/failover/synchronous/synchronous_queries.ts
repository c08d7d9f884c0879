/** The queries of `synchronous_mode`. They require a superuser. */
import { setTimeout } from "node:timers/promises";
import { parseLsn } from "../../../core/failover/servers/lsn.ts";
import { primaryTimelineSql } from "../../../core/failover/servers/timeline.ts";
import {
  isSetTo,
  type SynchronousPrimary,
  type SynchronousSetting,
} from "../../../core/failover/synchronous/synchronous_mode.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";

const SETTING = "synchronous_standby_names";
/** A copy of the value, by which pgpool recognizes its own after the mode is turned off. */
const MARKER = `pgpool.${SETTING}`;
/** "pgpl" and "sync" in ASCII. */
const [LOCK_CLASS, LOCK_ID] = [0x7067_706c, 0x7379_6e63];
const POLL_MS = 10;
const RELOAD_TIMEOUT_MS = 1500;

const fileValueSql = (name: string) =>
  `(SELECT setting FROM files WHERE pg_catalog.lower(name) = '${name}' ORDER BY seqno DESC LIMIT 1)`;

export async function querySynchronousSetting(backend: Backend): Promise<SynchronousSetting> {
  const [[active = "", pending = "", managed] = []] = await queryRows(
    backend,
    `WITH files AS (SELECT * FROM pg_catalog.pg_file_settings)
     SELECT pg_catalog.current_setting('${SETTING}'), ${fileValueSql(SETTING)}, ${fileValueSql(MARKER)}`,
  );
  return { active, pending, managed };
}

/**
 * The checkpointer processes a reload only at these wait events. Before PostgreSQL 14, the delay between
 * writes has none.
 */
const reloadedSql = (major: number) => `SELECT FROM pg_catalog.pg_stat_activity
  WHERE backend_type = 'checkpointer'
    AND COALESCE(wait_event IN ('CheckpointerMain', 'CheckpointWriteDelay'), ${major < 14})`;

/**
 * The WAL writer starts when recovery ends, whereas the postmaster survives a crash. The absolute value
 * keeps a clock that was set back from making commits wait that long.
 */
const uptimeSql = `SELECT pg_catalog.abs(EXTRACT(epoch FROM pg_catalog.now() - backend_start)) * 1000
  FROM pg_catalog.pg_stat_activity WHERE backend_type = 'walwriter'`;

/** Fails on a standby. */
export async function querySynchronousPrimary(backend: Backend): Promise<SynchronousPrimary> {
  const setting = await querySynchronousSetting(backend);
  const senders = await queryRows(
    backend,
    `SELECT application_name, state, sync_state, flush_lsn, replay_lsn
     FROM pg_catalog.pg_stat_replication WHERE flush_lsn IS NOT NULL`,
  );
  const [[systemIdentifier = "", timeline = "", isReloaded, uptimeMs, lsn] = []] = await queryRows(
    backend,
    `SELECT system_identifier, ${primaryTimelineSql}, EXISTS (${reloadedSql(backend.major)}),
       (${uptimeSql}), pg_catalog.pg_current_wal_flush_lsn() FROM pg_catalog.pg_control_system()`,
  );
  return {
    systemIdentifier,
    timeline: Number.parseInt(timeline, 16),
    setting,
    isReloaded: isReloaded === "t",
    uptimeMs: Number(uptimeMs ?? Number.POSITIVE_INFINITY),
    senders: senders.map(([name = "", state, syncState, flushLsn, replayLsn]) => ({
      name: name.toLowerCase(),
      isStreaming: state === "streaming",
      isSync: syncState === "sync",
      flushLsn: parseLsn(flushLsn) ?? 0n,
      replayLsn: parseLsn(replayLsn) ?? 0n,
    })),
    lsn: parseLsn(lsn) ?? 0n,
  };
}

/**
 * Makes this the only session that can change the setting. It terminates the previous holder, so that a
 * delayed ALTER SYSTEM of a deposed leader cannot run later. pg_locks also shows other databases.
 */
export async function lockSynchronousSetting(backend: Backend): Promise<void> {
  for (;;) {
    const [[isAcquired] = []] = await queryRows(
      backend,
      `SELECT pg_catalog.pg_try_advisory_lock(${LOCK_CLASS}, ${LOCK_ID})`,
    );
    const holders = await queryRows(
      backend,
      `SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_locks
       WHERE (locktype, classid, objid, objsubid) = ('advisory', ${LOCK_CLASS}, ${LOCK_ID}, 2)
         AND pid <> pg_catalog.pg_backend_pid()`,
    );
    if (isAcquired === "t" && holders.length === 0) return;
    await setTimeout(POLL_MS);
  }
}

/** Requires the lock. Undefined resets the setting, unless an operator has replaced pgpool's value. */
export async function setSynchronousSetting(
  backend: Backend,
  value: string | undefined,
): Promise<void> {
  const run = (sql: string) => queryRows(backend, sql);
  // Before PostgreSQL 17, ALTER SYSTEM accepts only custom settings that the session knows.
  await run(`SET ${MARKER} = ''`);
  if (value === undefined) {
    const { pending, managed } = await querySynchronousSetting(backend);
    if (pending === managed) await run(`ALTER SYSTEM RESET ${SETTING}`);
  } else {
    for (const name of [MARKER, SETTING]) await run(`ALTER SYSTEM SET ${name} = ${literal(value)}`);
  }
  await run("SELECT pg_catalog.pg_reload_conf()");
  await awaitReload(backend);
  if (value === undefined) await run(`ALTER SYSTEM RESET ${MARKER}`);
}

async function awaitReload(backend: Backend): Promise<void> {
  const deadline = performance.now() + RELOAD_TIMEOUT_MS;
  for (;;) {
    const { active, pending } = await querySynchronousSetting(backend);
    if (active === pending) return;
    if (performance.now() >= deadline)
      throw new Error(
        `the new ${SETTING} has no effect: it is set on the command line, or a configuration file has an error`,
      );
    await setTimeout(POLL_MS);
  }
}

/**
 * Waiting commits are checked against a new setting only when a standby replies, which an idle one does
 * every wal_receiver_status_interval. A commit record makes it reply now.
 */
export async function releaseWaitingCommits(backend: Backend): Promise<void> {
  await queryRows(backend, "SET synchronous_commit = local");
  await queryRows(backend, "SELECT pg_catalog.txid_current()");
}

/** Does nothing if the standby has been promoted, because the record may depend on its setting. */
export async function setStandbySetting(backend: Backend, value: string | undefined) {
  if (isSetTo(await querySynchronousSetting(backend), value)) return;
  await lockSynchronousSetting(backend);
  const [[inRecovery] = []] = await queryRows(backend, "SELECT pg_catalog.pg_is_in_recovery()");
  if (inRecovery === "t") await setSynchronousSetting(backend, value);
}
