/** Kills the demo's processes and cleans up after them. */
import { spawnSync } from "node:child_process";
import { existsSync, readFileSync, rmSync } from "node:fs";
import { join } from "node:path";
import { isAlive, parsePid } from "../cli/pid_file.ts";
import { nodeCount } from "./context.ts";

export function killAll(dir: string): void {
  for (const { pid } of pidFiles(dir)) if (isRunning(pid)) process.kill(pid, "SIGKILL");
}

/** Removes the shared memory of killed servers, and their pid files, which pg_ctl would wait for. */
export function cleanUpKilled(dir: string): void {
  releaseSharedMemory(dir);
  for (const { path } of stalePidFiles(dir)) rmSync(path, { force: true });
}

/** Removes the System V segments of killed servers (line 7 of postmaster.pid). Requires ipcrm. */
export function releaseSharedMemory(dir: string): void {
  for (const { lines } of stalePidFiles(dir)) {
    const id = /^\s*\d+\s+(\d+)/.exec(lines[6] ?? "")?.[1];
    if (id !== undefined) spawnSync("ipcrm", ["-m", id], { stdio: "ignore" });
  }
}

const stalePidFiles = (dir: string) => pidFiles(dir).filter(({ pid }) => !isRunning(pid));

const isRunning = (pid: number): boolean => pid > 0 && isAlive(pid);

/** The pid files of pgpool and PostgreSQL. A clean shutdown removes them. */
function pidFiles(dir: string) {
  const clusters = Array.from({ length: nodeCount }, (_, node) => `data${node}/postmaster.pid`);
  const paths = ["run/pgpool.pid", ...clusters].map((name) => join(dir, name));
  return paths.filter(existsSync).map((path) => {
    const lines = readFileSync(path, "latin1").split("\n");
    return { path, lines, pid: parsePid(lines[0] ?? "") ?? 0 };
  });
}
