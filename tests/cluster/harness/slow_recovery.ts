/** Makes a server answer "the database system is starting up" for as long as a test needs. */
import { constants, readFileSync, renameSync, writeFileSync } from "node:fs";
import { open } from "node:fs/promises";
import { join } from "node:path";
import { eventually, mustRun, type Postgres } from "./harness.ts";

/**
 * Call this before the start. The startup process blocks on a named pipe in place of a file that it
 * reads before replay. The returned function lets it continue.
 */
export async function holdRecovery({ dataDir }: Postgres): Promise<() => Promise<void>> {
  const path = join(dataDir, "pg_logical/replorigin_checkpoint");
  const content = readFileSync(path);
  renameSync(path, `${path}.held`);
  await mustRun(["mkfifo", "-m", "666", path]);
  return async () => {
    await using pipe = await eventually(
      () => open(path, constants.O_WRONLY | constants.O_NONBLOCK),
      undefined,
      { what: "the startup process to wait" },
    );
    renameSync(`${path}.held`, path);
    writeFileSync(pipe.fd, content);
  };
}
