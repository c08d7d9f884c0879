/** Examines and saves the WAL that a server has after the fork. */
import { basename, join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import {
  acknowledgmentRisk,
  losslessFailoversSql,
  parseLosslessFailovers,
} from "../../core/failover/recovery/lossless_failover.ts";
import { forkOf, RejoinFailed, type WalScan } from "../../core/failover/recovery/rejoin.ts";
import { formatLsn } from "../../core/failover/servers/lsn.ts";
import { primaryTimelineSql, type WalPosition } from "../../core/failover/servers/timeline.ts";
import { type DataDirectory, SHUTDOWN_RECORD } from "./data_directory.ts";
import { copyDurably, requireSpace } from "./files.ts";
import type { Job } from "./job.ts";
import type { Server } from "./server.ts";

const POLL_INTERVAL_MS = 200;

/** pgpool records a failover just after the promotion, for which `--before-start` may be waiting. */
const isRecentPromotionSql = `pg_catalog.now() -
  (pg_catalog.pg_stat_file('pg_wal/' || ${primaryTimelineSql} || '.history', true)).modification
  BETWEEN '-1 s' AND '5 s'`;

/** Why an old primary's commits after the fork may have been acknowledged, or undefined if none was. */
export async function findAcknowledgmentRisk(
  job: Job,
  server: Server,
  { systemIdentifier }: DataDirectory,
  fork: WalPosition,
  scan: WalScan,
): Promise<string | undefined> {
  const commits = {
    systemIdentifier,
    fork,
    synchronousStandbyNames: await server.setting("synchronous_standby_names"),
    synchronousCommit: await server.setting("synchronous_commit"),
    isRestarted: scan.hasCommitAfterRestart === true || (await mayBeShutdown(job, fork, scan)),
  };
  for (;;) {
    const [[isRecent, recorded = ""] = []] = await job.programs.query(
      job.primary.conninfo,
      `SELECT ${isRecentPromotionSql}, (${losslessFailoversSql})`,
    );
    const failovers = parseLosslessFailovers(recorded);
    if (isRecent !== "t" || failovers.some(({ lsn }) => lsn === fork.lsn))
      return acknowledgmentRisk(commits, failovers);
    await delay(POLL_INTERVAL_MS);
  }
}

/** Standbys receive the checkpoint of a clean shutdown, which then precedes the fork. */
async function mayBeShutdown(
  { programs, directory }: Job,
  { timeline }: WalPosition,
  { lastSharedRecord = 0n }: WalScan,
): Promise<boolean> {
  const wal = ["--path", join(directory, "pg_wal"), "--timeline", String(timeline)];
  return await programs
    .run("pg_waldump", [...wal, "--start", formatLsn(lastSharedRecord), "--limit", "1"])
    .then(
      (lines) => lines.some((line) => SHUTDOWN_RECORD.test(line)),
      () => true,
    );
}

/** Copies the segments after the fork out of the data directory. */
export function saveDivergedWal(job: Job, data: DataDirectory): void {
  const fork = forkOf(data.history, job.primary.history);
  const segments = data.segments.filter(({ lsn }) => fork && lsn + data.segmentSize > fork.lsn);
  if (fork === undefined || segments.length === 0) return;
  // Named after the fork, so that repeated attempts do not fill the disk.
  const name = `${fork.timeline}_${formatLsn(fork.lsn).replace("/", "_")}`;
  const target = join(job.journal.walDirectory, name);
  job.progress.show("saving the diverged WAL", undefined);
  try {
    requireSpace([[target, segments.length * Number(data.segmentSize)]]);
    for (const { path } of segments) copyDurably(path, join(target, basename(path)));
    job.warn(`the WAL after ${formatLsn(fork.lsn)} is saved in "${target}"`);
  } catch (error) {
    const detail = error instanceof RejoinFailed ? error.detail : String(error);
    const problem = `could not save the diverged WAL in "${target}"`;
    const hint = "Correct the cause, or run the command again with --discard-diverged.";
    if (!job.discardsDiverged) throw new RejoinFailed(problem, { detail, hint });
    job.warn(`${problem}: ${detail}`);
  }
}
