/**
 * Starts the server in the background. A process with threads cannot fork, so this program runs a second
 * time, in a session of its own. The first process shows the errors of the second until the server has
 * started, and exits then.
 */
import { spawn } from "node:child_process";
import { closeSync, openSync, writeSync } from "node:fs";
import { selfCommand } from "../../cli/self.ts";

/** Names the descriptor to which the detached process writes when the server has started. */
const startedFdVariable = "PGPOOL_STARTED_FD";
const startedFd = 3;

/**
 * Runs this program with `args` detached. Resolves to 0 when it says that it has started, or
 * to its exit code when it ends before that.
 */
export async function startDaemon(
  args: readonly string[],
  err: (text: string) => void,
): Promise<number> {
  const self = selfCommand();
  const child = spawn(self.file, [...self.args, ...args], {
    argv0: "pgpool",
    detached: true,
    env: { ...process.env, [startedFdVariable]: String(startedFd) },
    stdio: ["ignore", "ignore", "pipe", "pipe"],
  });
  child.stderr?.on("data", (chunk: Buffer) => err(chunk.toString()));
  const started = child.stdio[startedFd];
  return await new Promise<number>((resolve, reject) => {
    child.once("error", reject);
    child.once("close", (code) => resolve(code ?? 3));
    started?.once("data", () => {
      child.unref();
      resolve(0);
    });
  });
}

/** Whether this process is the detached one. */
export function isDaemon(env: NodeJS.ProcessEnv = process.env): boolean {
  return env[startedFdVariable] !== undefined;
}

/**
 * Tells the waiting process that the server has started, and closes the stderr that both share: from now
 * on messages go to the destinations of the log only. The current directory becomes `/`, so that its
 * disk can be unmounted, unless relative paths depend on it.
 */
export function reportStarted(needsDirectory: boolean): void {
  if (!needsDirectory) process.chdir("/");
  delete process.env[startedFdVariable]; // the server's commands must not inherit it
  // Output that is still queued for the pipe fails now, which must not end the server.
  process.stderr.on("error", () => {});
  closeSync(2);
  openSync("/dev/null", "w"); // takes the lowest free number, which is 2
  writeSync(startedFd, "\n");
  closeSync(startedFd);
}
