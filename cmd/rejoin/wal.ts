/** Finds WAL on the primary and in the archive, with the server's own archive commands. */
import { existsSync, renameSync } from "node:fs";
import { join } from "node:path";
import { forkOf, segmentName, segmentStart } from "../../core/failover/recovery/rejoin.ts";
import type { DataDirectory } from "./data_directory.ts";
import { remove } from "./files.ts";
import type { Job } from "./job.ts";
import { errorOutput } from "./programs.ts";
import type { Server } from "./server.ts";

/** A name that the server removes by itself, but does not use while it may be running. */
const PROBE_FILE = "pg_wal/xlogtemp.0";
/** A hung archive may be the reason why this server was replaced. */
const COMMAND_TIMEOUT_MS = 120_000;

/** Whether the primary or the archive has the WAL that this directory needs to catch up. */
export async function isWalAvailable(
  job: Job,
  server: Server,
  data: DataDirectory,
): Promise<boolean> {
  const { programs, primary } = job;
  const oldest = await programs.value(
    primary.conninfo,
    `SELECT name FROM pg_catalog.pg_ls_waldir() WHERE name ~ '^[0-9A-F]{24}$'
     ORDER BY pg_catalog.substr(name, 9) COLLATE "C" LIMIT 1`,
  );
  const retained = segmentStart(oldest, data.segmentSize);
  const end = data.segments.at(-1)?.lsn ?? data.checkpoint;
  const fork = forkOf(data.history, primary.history);
  const needed = fork !== undefined && fork.lsn < end ? fork.lsn : end;
  if (retained <= needed) return true;
  // Fetching every segment would take as long as the recovery, so only both ends are checked.
  return (
    (await isArchived(job, server, data, needed)) &&
    (await isArchived(job, server, data, retained - 1n))
  );
}

/** Whether restore_command can fetch the primary's WAL at this position. */
export async function isArchived(
  job: Job,
  server: Server,
  { segmentSize }: DataDirectory,
  position: bigint,
): Promise<boolean> {
  const name = segmentName(job.primary.history, position, segmentSize);
  return (await withArchivedSegment(job, server, name, async () => true)) === true;
}

/** Calls `read` on a temporary copy of the segment. Undefined if restore_command cannot fetch it. */
export async function withArchivedSegment<T>(
  job: Job,
  server: Server,
  name: string,
  read: (path: string) => Promise<T>,
): Promise<T | undefined> {
  const probe = join(job.directory, PROBE_FILE);
  remove(probe);
  try {
    const command = await server.setting("restore_command");
    const isFetched = (await runCommand(job, command, name, PROBE_FILE)) && existsSync(probe);
    return isFetched ? await read(probe) : undefined;
  } finally {
    remove(probe);
  }
}

/**
 * Archives the segments before the fork that a stopped primary had not archived, because its
 * successor never will. Resolves to the number that remain.
 */
export async function archiveRemainingWal(
  job: Job,
  server: Server,
  data: DataDirectory,
): Promise<number> {
  const fork = forkOf(data.history, job.primary.history);
  if (data.isStandby || fork === undefined) return 0;
  const status = (name: string, suffix: string) =>
    join(job.directory, "pg_wal/archive_status", `${name}.${suffix}`);
  const names = data.segments
    .filter(({ lsn }) => lsn + data.segmentSize <= fork.lsn)
    .map(({ path }) => path.slice(-24))
    .filter((name) => existsSync(status(name, "ready")));
  if (names.length === 0 || (await server.setting("archive_mode")) === "off") return 0;
  job.progress.show("archiving the remaining WAL", undefined);
  const command = await server.setting("archive_command");
  for (const [at, name] of names.entries()) {
    if (!(await runCommand(job, command, name, `pg_wal/${name}`))) return names.length - at;
    renameSync(status(name, "ready"), status(name, "done"));
  }
  return 0;
}

/** Runs archive_command or restore_command as PostgreSQL does. */
async function runCommand(
  { programs, directory, warn }: Job,
  command: string,
  name: string,
  path: string,
): Promise<boolean> {
  if (command === "") return false;
  // This value of %r permits no cleanup of the archive.
  const values: Record<string, string> = { f: name, p: path, r: "0".repeat(24), "%": "%" };
  const text = command.replace(/%(.)/g, (all, letter: string) => values[letter] ?? all);
  try {
    await programs.run("/bin/sh", ["-c", text], {
      cwd: directory,
      isShell: true,
      timeoutMs: COMMAND_TIMEOUT_MS,
    });
    return true;
  } catch (error) {
    warn(`could not transfer WAL segment ${name} to or from the archive: ${errorOutput(error)}`);
    return false;
  }
}
