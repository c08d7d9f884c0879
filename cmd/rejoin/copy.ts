/** Takes a base backup beside the old data, on the same file systems, and then swaps it in. */
import { chmodSync, existsSync, statSync, symlinkSync } from "node:fs";
import { join } from "node:path";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { CONTROL_FILE } from "./data_directory.ts";
import {
  copyDurably,
  entriesOf,
  existingAncestor,
  isWritable,
  makeDirectory,
  remove,
  requireSpace,
  sync,
} from "./files.ts";
import type { Job } from "./job.ts";
import { BACKUP_LABEL } from "./journal.ts";
import { layoutOf, linkedLocations, ownFiles, STAGING } from "./layout.ts";
import { NO_TIMEOUT } from "./programs.ts";
import { type Replication, replicationLogin } from "./replication.ts";
import { requireStopped, Server } from "./server.ts";
import { writeStandbyConfig } from "./standby_config.ts";
import { beginSwap, resumeSwap, staged } from "./swap.ts";
import { listTablespaces, type Tablespace } from "./tablespaces.ts";

/** For the WAL that is written during the backup, and the small directories. */
const SPARE_SEGMENTS = 4;
const AUTO_CONFIG = "postgresql.auto.conf";

/** Removes what a crash during a base backup left. */
export function removeAbandonedCopy(directory: string): void {
  const locations = [directory, join(directory, "pg_wal"), ...linkedLocations(layoutOf(directory))];
  for (const location of locations) remove(join(location, STAGING));
}

/** Checks that a copy can be stored, and changes nothing. */
export async function checkCopy(job: Job): Promise<readonly Tablespace[]> {
  const { directory, primary } = job;
  const tablespaces = await listTablespaces(job);
  const own = linkedLocations(layoutOf(directory));
  for (const location of [...own, ...tablespaces.map(({ local }) => local)]) {
    if (!isWritable(existingAncestor(location))) {
      throw new RejoinFailed(`could not write to directory "${location}": permission denied`, {
        hint: "It must belong to the owner of the data directory.",
      });
    }
    const isUsed = entriesOf(location).some((name) => name.startsWith(`PG_${primary.major}_`));
    if (isUsed && !own.includes(location)) {
      throw new RejoinFailed(`tablespace location "${location}" contains another server's data`, {
        hint: "Empty it if that data is obsolete.",
      });
    }
  }
  // The sizes are an upper bound, so the copy is attempted if no old data competes for the space.
  if (existsSync(join(directory, CONTROL_FILE))) await requireSpaceForCopy(job, tablespaces);
  return tablespaces;
}

async function requireSpaceForCopy(
  { programs, primary, directory }: Job,
  tablespaces: readonly Tablespace[],
): Promise<void> {
  const rows = await programs.query(
    primary.conninfo,
    `SELECT oid::text, pg_catalog.pg_tablespace_size(oid) FROM pg_catalog.pg_tablespace UNION ALL
     SELECT 'wal', ${SPARE_SEGMENTS} * setting::bigint FROM pg_catalog.pg_settings WHERE name = 'wal_segment_size'`,
    NO_TIMEOUT,
  );
  const locations = new Map(tablespaces.map(({ oid, local }) => [oid, local]));
  locations.set("wal", join(directory, "pg_wal"));
  requireSpace(rows.map(([key = "", size]) => [locations.get(key) ?? directory, Number(size)]));
}

/** A new standby, without `keepsOwnFiles`, gets the primary's configuration files. */
export async function copy(
  job: Job,
  replication: Replication,
  keepsOwnFiles: boolean,
): Promise<void> {
  const { primary, directory } = job;
  const tablespaces = await checkCopy(job);
  const wal = join(directory, "pg_wal");
  const moves = [
    ...tablespaces.map(({ oid, local }) => ({ from: staged(local, oid), to: local })),
    { from: staged(wal, "wal"), to: wal },
    { from: staged(directory, "data"), to: directory },
  ];
  const removeStaged = () => {
    for (const { to } of moves) remove(join(to, STAGING));
  };
  if ((statSync(directory).mode & 0o027) !== 0) chmodSync(directory, 0o700);
  try {
    removeStaged();
    for (const { to } of moves) makeDirectory(join(to, STAGING), statSync(directory).mode & 0o750);
    await takeBaseBackup(job, replication, tablespaces);
    await prepareStandby(job, replication, tablespaces, keepsOwnFiles);
    requireStopped(directory);
  } catch (error) {
    removeStaged();
    throw error;
  }
  beginSwap(job, primary.systemIdentifier, { major: primary.major, moves });
  resumeSwap(job);
}

async function takeBaseBackup(
  { programs, directory, progress }: Job,
  { conninfo }: Replication,
  tablespaces: readonly Tablespace[],
): Promise<void> {
  const onProgress = (fraction?: number) => progress.show("copying with pg_basebackup", fraction);
  onProgress();
  const mappings = tablespaces.flatMap(({ oid, remote, local }) => [
    "-T",
    [remote, staged(local, oid)].map((path) => path.replaceAll("=", "\\=")).join("="),
  ]);
  const args = [
    ...["-D", staged(directory, "data"), "--waldir", staged(join(directory, "pg_wal"), "wal")],
    ...["--checkpoint=fast", "--progress", "--no-password", `--label=${BACKUP_LABEL}`],
    ...mappings,
  ];
  // Under the standby's name, the backup could be taken for a synchronous standby.
  const login = replicationLogin(conninfo).set("application_name", "pg_basebackup");
  await programs.run("pg_basebackup", args, {
    server: { option: "--dbname", conninfo: login },
    onProgress,
  });
}

/** Configures the copy before the swap, so that it can never start as a primary. */
async function prepareStandby(
  job: Job,
  replication: Replication,
  tablespaces: readonly Tablespace[],
  keepsOwnFiles: boolean,
): Promise<void> {
  const { programs, directory, primary } = job;
  const data = staged(directory, "data");
  if (keepsOwnFiles) {
    for (const path of ownFiles(data, primary.major)) remove(join(data, path));
    const config = join(directory, AUTO_CONFIG);
    if (existsSync(config)) copyDurably(config, join(data, AUTO_CONFIG));
  }
  remove(join(data, "pg_wal"));
  remove(join(data, "lost+found"));
  for (const { oid, local } of tablespaces) {
    const link = join(data, "pg_tblspc", oid);
    remove(link);
    symlinkSync(local, link);
  }
  sync(join(data, "pg_tblspc"));
  const own = new Server(programs, directory, job.configFile);
  const server =
    keepsOwnFiles || own.hasExternalConfig ? own : new Server(programs, data, undefined);
  await writeStandbyConfig(job, data, server, replication);
}
