/** Inspects the worker processes of a pgpool. */
import { readdirSync, readFileSync, readlinkSync } from "node:fs";
import { eventually, type Pgpool, type Postgres, processTree } from "./harness.ts";

/** Their ids, in the order of their start. */
export const workersOf = (pgpool: Pgpool): readonly number[] =>
  processTree(pgpool.pid).filter((pid) =>
    readFileSync(`/proc/${pid}/cmdline`, "utf8").includes("\0worker\0"),
  );

/**
 * Waits until the workers have ended their clients' transactions on a server that is given up. The main process logs
 * a change of the cluster without waiting for them.
 */
export const untilWorkersLeft = (node: Postgres | undefined) =>
  eventually(
    () =>
      node?.sql(`SELECT state, query FROM pg_stat_activity WHERE datname = 'test'
        AND backend_type = 'client backend' AND xact_start IS NOT NULL AND pid <> pg_backend_pid()`),
    (rows) => rows?.length === 0,
    { what: "the workers to end their transactions" },
  );

/** How many clients a process serves: its connected sockets at the port of pgpool. */
export function clientsAt(pid: number, { port }: Pgpool): number {
  const directory = `/proc/${pid}/fd`;
  const sockets = readdirSync(directory).map((name) => {
    try {
      return readlinkSync(`${directory}/${name}`);
    } catch {
      return ""; // it was closed meanwhile
    }
  });
  const own = `:${port.toString(16).toUpperCase().padStart(4, "0")}`;
  // The kernel may list a connection twice when others end meanwhile.
  const connected = new Set<string>();
  for (const line of readFileSync("/proc/net/tcp", "utf8").split("\n")) {
    const [, local = "", , state, , , , , , inode] = line.trim().split(/\s+/);
    if (local.endsWith(own) && state === "01") connected.add(`socket:[${inode}]`);
  }
  return sockets.filter((socket) => connected.has(socket)).length;
}
