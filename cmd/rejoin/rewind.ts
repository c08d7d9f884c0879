/** Rewinds a data directory with pg_rewind, and keeps the server's own files. */
import { existsSync } from "node:fs";
import { join } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { parseLsn } from "../../core/failover/servers/lsn.ts";
import { type DataDirectory, readDataDirectory, segmentsAt } from "./data_directory.ts";
import { entriesOf, isInside, readOptional, remove, writeDurably } from "./files.ts";
import type { Job } from "./job.ts";
import type { JournalRecord } from "./journal.ts";
import { layoutOf, linkedLocations, ownFiles } from "./layout.ts";
import { errorOutput, NO_TIMEOUT } from "./programs.ts";
import { requireStopped, type Server } from "./server.ts";
import { listTablespaces } from "./tablespaces.ts";
import { isArchived, isWalAvailable } from "./wal.ts";

export type RewindFailure = {
  readonly reason: string;
  /** pg_rewind has begun to overwrite the data, which is then unusable. */
  readonly isDamaged: boolean;
};

/** Why pg_rewind would fail or give a wrong result, as far as that is known in advance. */
export async function findRewindObstacle(
  job: Job,
  data: DataDirectory,
): Promise<string | undefined> {
  if (!data.logsHints) return "pg_rewind requires wal_log_hints or data checksums";
  // pg_rewind would see these files under two paths.
  const nested = linkedLocations(layoutOf(job.directory)).find((location) =>
    isInside(location, job.directory),
  );
  if (nested !== undefined) return `its tablespace or WAL location "${nested}" is inside it`;
  const unusable = (await listTablespaces(job)).find(
    ({ isNew, local }) => isNew && (!existsSync(local) || entriesOf(local).length > 0),
  );
  return unusable && `the new tablespace location "${unusable.local}" is not an empty directory`;
}

/** The journal remains open, unless the data is unchanged. */
export async function rewind(
  job: Job,
  server: Server,
  before: DataDirectory,
): Promise<RewindFailure | undefined> {
  const { primary, directory, journal, progress } = job;
  let record: JournalRecord | undefined;
  let isDamaged = false;
  try {
    // pg_rewind ignores WAL that a standby has not replayed yet, which it would replay at startup.
    if (!before.isShutDown || before.isStandby) {
      progress.show("running crash recovery", undefined);
      await server.finishCrashRecovery(primary.major);
    }
    const options = await server.rewindOptions(primary.major);
    await checkpointAfterPromotion(job);
    requireStopped(directory);
    try {
      record = journal.beginRewind(primary.systemIdentifier, primary.major);
    } catch (error) {
      return { reason: `its own files could not be saved: ${describe(error)}`, isDamaged };
    }
    await runRewind(job, options, () => {
      isDamaged = true;
    });
  } catch (error) {
    const reason = `it could not be rewound: ${errorOutput(error)}`;
    if (isDamaged && record !== undefined) restoreOwnFiles(job, record);
    else journal.commit();
    return { reason, isDamaged };
  }
  if (!existsSync(join(directory, "backup_label"))) {
    journal.commit();
    return { reason: "pg_rewind did not detect its diverged WAL", isDamaged };
  }
  restoreOwnFiles(job, record);
  if (await canRecover(job, server, before)) return undefined;
  return { reason: "the primary has removed the required WAL", isDamaged: true };
}

const describe = (error: unknown): string =>
  error instanceof RejoinFailed ? error.message : String(error);

/** Before PostgreSQL 16, pg_rewind sees a promotion only after the next checkpoint. */
async function checkpointAfterPromotion({ programs, primary }: Job): Promise<void> {
  if (primary.major >= 16) return;
  const sql = "SELECT (pg_catalog.pg_control_checkpoint()).timeline_id";
  if (Number(await programs.value(primary.conninfo, sql)) === primary.history.timeline) return;
  await programs.query(primary.conninfo, "CHECKPOINT", NO_TIMEOUT);
}

async function runRewind(
  { programs, primary, directory, progress }: Job,
  options: readonly string[],
  onOverwrite: () => void,
): Promise<void> {
  const onProgress = (fraction?: number) => progress.show("rewinding with pg_rewind", fraction);
  onProgress();
  await programs.run("pg_rewind", ["-D", directory, "--progress", ...options], {
    server: { option: "--source-server", conninfo: primary.conninfo },
    onProgress,
    // pg_rewind only reads until it has reported the size.
    onMessage: (line) => line.includes("need to copy") && onOverwrite(),
  });
}

function restoreOwnFiles({ directory, journal, primary }: Job, record: JournalRecord): void {
  writeDurably(join(directory, "standby.signal"), "");
  for (const path of ownFiles(directory, primary.major))
    if (!journal.hasSaved(path)) remove(join(directory, path));
  journal.restoreFiles(record, primary.major);
}

/** pg_rewind succeeds even if the WAL that recovery must replay is gone. */
async function canRecover(job: Job, server: Server, before: DataDirectory): Promise<boolean> {
  const label = readOptional(join(job.directory, "backup_label"));
  const start = parseLsn(/^START WAL LOCATION: (\S+)/.exec(label)?.[1]);
  const after = await readDataDirectory(job.programs, job.directory);
  const hasStart =
    start === undefined ||
    segmentsAt(after, start).length > 0 ||
    (await isArchived(job, server, after, start));
  return hasStart && (await isWalAvailable(job, server, before));
}
