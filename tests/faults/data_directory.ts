/** Replaces the data directory of a stopped server, as a restore or the loss of a volume does. */
import { mkdirSync, renameSync, rmSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { mustRun, type Postgres, superuser } from "../cluster/harness/harness.ts";
import type { Cluster } from "./cluster.ts";

const spareDirectory = ({ dataDir }: Postgres) => `${dataDir}.spare`;

/** Returns the directory of the backup. */
export async function takeBaseBackup({ scope }: Cluster, server: Postgres): Promise<string> {
  const directory = spareDirectory(server);
  await mustRun(
    [
      server.program("pg_basebackup"),
      ...["-D", directory, "-h", server.socketDir, "-p", String(server.port), "-U", superuser],
      ...["--checkpoint=fast", "--no-sync", "--no-manifest"],
    ],
    { owner: scope.owner },
  );
  return directory;
}

/** Returns a new data directory with the server's configuration, as a container's entrypoint creates it. */
export async function runInitdb({ scope, password }: Cluster, server: Postgres): Promise<string> {
  const directory = spareDirectory(server);
  const { owner } = scope;
  const options = ["-U", superuser, "--no-locale", "--no-sync", "--wal-segsize=1"];
  const passwordFile = `${directory}.password`;
  writeFileSync(passwordFile, password);
  options.push(`--pwfile=${passwordFile}`);
  await mustRun([server.program("initdb"), "-D", directory, ...options], { owner });
  const files = ["postgresql.conf", "pg_hba.conf"].map((name) => join(server.dataDir, name));
  await mustRun(["cp", ...files, directory], { owner });
  return directory;
}

export function replaceDataDirectory({ dataDir }: Postgres, directory: string): void {
  rmSync(dataDir, { recursive: true });
  renameSync(directory, dataDir);
}

export function emptyDataDirectory({ scope }: Cluster, { dataDir }: Postgres): void {
  rmSync(dataDir, { recursive: true });
  mkdirSync(dataDir, { mode: 0o700 });
  scope.chownToOwner(dataDir);
}
