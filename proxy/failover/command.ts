/**
 * Runs the shell commands in pgpool.conf, such as failover_command, by `/bin/sh -c`. Their output goes to
 * the log, up to a limit.
 */
import { type ChildProcessByStdio, spawn } from "node:child_process";
import { once } from "node:events";
import type { Readable } from "node:stream";
import type { Log } from "../../core/base/ports.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { resourceErrorOf } from "../../core/failover/servers/resource_errors.ts";
import { sleep } from "../server/connection.ts";

/** Maximum bytes logged per command. The rest is discarded. */
const OUTPUT_MAX = 64 * 1024;
/** Maximum characters per line. */
const LINE_MAX = 1024;
const SLOW_WARNING_MS = 30_000;
/** Retry policy for a spawn that fails from resource exhaustion. */
const SPAWN_ATTEMPTS = 30;
const SPAWN_RETRY_MS = 1000;

type CommandLimits = {
  /** Kills the command's process group after this time. 0 disables the timeout. */
  readonly timeoutMs?: number;
  readonly triesMax?: number;
};

/**
 * Resolves to true on exit status 0, and logs any other status. Never rejects. After an abort the
 * command keeps running, but its pipes close when this process exits.
 */
export async function runCommand(
  command: string,
  log: Log,
  signal: AbortSignal,
  { timeoutMs = 0, triesMax = SPAWN_ATTEMPTS }: CommandLimits = {},
): Promise<boolean> {
  log.write("LOG", `execute command: ${command}`);
  for (let tries = 1; !signal.aborted; tries++) {
    try {
      const child = spawn("/bin/sh", ["-c", command], {
        stdio: ["ignore", "pipe", "pipe"],
        detached: timeoutMs > 0, // its own process group
      });
      // A failed spawn has no pipes and reports its error as an event.
      if (child.pid === undefined) await once(child, "spawn");
      return await waitForExit(child, command, log, signal, timeoutMs);
    } catch (error) {
      const resourceError = resourceErrorOf(error);
      const detail = `${command}: ${resourceError ?? (error instanceof Error ? error.message : error)}`;
      if (resourceError === undefined || tries === triesMax) {
        log.write("WARNING", "could not execute a command", { detail });
        break;
      }
      if (tries === 1) log.write("WARNING", "a command cannot be started yet", { detail });
      await sleep(SPAWN_RETRY_MS, signal);
    }
  }
  return false;
}

function waitForExit(
  child: ChildProcessByStdio<null, Readable, Readable>,
  command: string,
  log: Log,
  signal: AbortSignal,
  timeoutMs: number,
): Promise<boolean> {
  return new Promise((resolve) => {
    const slow = setTimeout(() => {
      log.write("WARNING", `a command is still running after ${SLOW_WARNING_MS / 1000} seconds`, {
        detail: command,
      });
    }, SLOW_WARNING_MS);
    const onTimeout = () => {
      log.write("WARNING", "a command exceeded failover_script_timeout", { detail: command });
      killGroup(child.pid, log);
      finish(false);
    };
    const timeout = timeoutMs > 0 ? setTimeout(onTimeout, clampDelay(timeoutMs)) : undefined;
    const output = new OutputLogger(log);
    output.consume(child.stdout);
    output.consume(child.stderr);
    const finish = (successful: boolean) => {
      clearTimeout(slow);
      clearTimeout(timeout);
      signal.removeEventListener("abort", onAbort);
      resolve(successful);
    };
    const onAbort = () => {
      child.unref();
      finish(false);
    };
    signal.addEventListener("abort", onAbort, { once: true });
    // Not "close", since a server that the script has started may keep the pipes open.
    child.once("exit", (code, exitSignal) => {
      if (code !== 0) {
        const end = exitSignal === null ? `exited with ${code}` : `was terminated by ${exitSignal}`;
        log.write("WARNING", `a command ${end}`, { detail: command });
      }
      finish(code === 0);
    });
  });
}

function killGroup(pid: number | undefined, log: Log): void {
  try {
    if (pid !== undefined) process.kill(-pid, "SIGKILL");
  } catch (error) {
    log.write("WARNING", "could not kill a command", { detail: String(error) });
  }
}

/** Logs the output of a command line by line. */
class OutputLogger {
  readonly #log: Log;
  #remaining = OUTPUT_MAX;

  constructor(log: Log) {
    this.#log = log;
  }

  consume(stream: Readable): void {
    let rest = "";
    const logLine = (line: string) => {
      if (line !== "" && this.#remaining > 0) this.#logLine(line);
    };
    stream.on("data", (chunk: Buffer) => {
      if (this.#remaining <= 0) return;
      const lines = (rest + chunk.toString()).split("\n");
      rest = (lines.pop() ?? "").slice(0, LINE_MAX);
      for (const line of lines) logLine(line);
    });
    stream.on("end", () => logLine(rest));
    stream.on("error", () => {}); // "exit" reports the end of the command
    if ("unref" in stream && typeof stream.unref === "function") stream.unref();
  }

  #logLine(line: string): void {
    this.#remaining -= line.length + 1;
    this.#log.write("LOG", `command output: ${line.slice(0, LINE_MAX)}`);
    if (this.#remaining <= 0) {
      this.#log.write("WARNING", `more than ${OUTPUT_MAX} bytes of output are not logged`);
    }
  }
}
