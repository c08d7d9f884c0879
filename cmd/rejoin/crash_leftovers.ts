/** Cleans up after a postmaster that was killed. */
import { rmSync } from "node:fs";
import { join } from "node:path";
import { setTimeout as delay } from "node:timers/promises";
import { RejoinFailed } from "../../core/failover/recovery/rejoin.ts";
import { isAlive, parsePid } from "../cli/pid_file.ts";
import { readOptional } from "./files.ts";
import { requireStopped } from "./server.ts";

const EXIT_TIMEOUT_MS = 10_000;
const POLL_INTERVAL_MS = 100;

/** Removes the lock files, since PostgreSQL takes a zombie for a running server. */
export async function removeLockFiles(directory: string, socketDirectories: string): Promise<void> {
  const pidFile = join(directory, "postmaster.pid");
  const [first = "", , , port, , , sharedMemory = ""] = readOptional(pidFile).split("\n");
  const pid = parsePid(first);
  if (pid !== undefined && !isAlive(pid)) {
    await waitForBackends(sharedMemory);
    for (const each of socketDirectories.split(",")) {
      const lock = join(each.trim(), `.s.PGSQL.${port}.lock`);
      if (readOptional(lock).startsWith(`${pid}\n`)) rmSync(lock);
    }
  }
  requireStopped(directory);
  rmSync(pidFile, { force: true });
}

/** A backend can outlive its postmaster and keep writing. As in PostgreSQL, shared memory reveals it. */
async function waitForBackends(sharedMemory: string): Promise<void> {
  const fields = (line: string) => line.trim().split(/\s+/).map(Number);
  const [key = 0, id] = fields(sharedMemory);
  const isAttached = () =>
    readOptional("/proc/sysvipc/shm")
      .split("\n")
      .map(fields)
      .some(
        ([eachKey, eachId, , , , , count = 0]) =>
          eachKey === (key | 0) && eachId === id && count > 0,
      );
  const deadline = performance.now() + EXIT_TIMEOUT_MS;
  while (isAttached()) {
    if (performance.now() >= deadline) {
      throw new RejoinFailed("processes of the crashed server are still running", {
        hint: "Terminate them, then run the command again.",
      });
    }
    await delay(POLL_INTERVAL_MS);
  }
}
