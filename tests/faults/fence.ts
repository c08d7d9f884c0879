/** A real `fence_command`: it stops the server, and locks its data directory to keep it stopped. */
import { chmodSync, statSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import type { Postgres, Scope } from "../cluster/harness/harness.ts";

const script = `
chmod 0 "$1" || exit 1
pid=$(head -n 1 "$1/postmaster.pid")
# A killed server leaves its PID file, and the PID may have been reused.
while [ "/proc/$pid/cwd" -ef "$1" ]; do kill -QUIT "$pid"; sleep 0.05; done
`;

export function createFenceCommand(scope: Scope): string {
  const path = join(scope.dir, "fence.sh");
  writeFileSync(path, script);
  return `sh ${path} %D`;
}

export const isFenced = ({ dataDir }: Postgres): boolean => (statSync(dataDir).mode & 0o700) === 0;

export const unfence = ({ dataDir }: Postgres): void => chmodSync(dataDir, 0o700);

export async function startUnlessFenced(server: Postgres): Promise<void> {
  try {
    await server.start();
  } catch (error) {
    if (!isFenced(server)) throw error;
  }
}
