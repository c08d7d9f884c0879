/**
 * Runs the shell commands in pgpool.conf, such as failover_command, by `/bin/sh -c`. Their output goes to
 * the log, up to a limit.
 */
import { type ChildProcessByStdio, spawn } from "node:child_process";
import { once } from "node:events";
import type { Readable } from "node:stream";
import type { Log } from "../../core/base/ports.ts";
import { lackOf } from "../../core/cluster/lack.ts";
import { pause } from "../backend/connection.ts";

/** Maximum bytes logged per command. The rest is discarded. */
const OUTPUT_MAX = 64 * 1024;
/** Maximum characters per line. */
const LINE_MAX = 1024;
const LONG_MS = 30_000;
/** Retry policy for a spawn that fails from resource exhaustion. */
const START_TRIES = 30;
const START_PAUSE_MS = 1000;

/**
 * Resolves to true on exit status 0, and logs any other status. Never rejects. After an abort the
 * command keeps running, but its pipes close when this process exits.
 */
export async function runCommand(
  text: string,
  log: Log,
  signal: AbortSignal,
  triesMax = START_TRIES,
): Promise<boolean> {
  log.write("LOG", `execute command: ${text}`);
  for (let tries = 1; !signal.aborted; tries++) {
    try {
      const child = spawn("/bin/sh", ["-c", text], { stdio: ["ignore", "pipe", "pipe"] });
      // A failed spawn has no pipes and reports its error as an event.
      if (child.pid === undefined) await once(child, "spawn");
      return await untilEnded(child, text, log, signal);
    } catch (error) {
      const lack = lackOf(error);
      const detail = `${text}: ${lack ?? (error instanceof Error ? error.message : error)}`;
      if (lack === undefined || tries === triesMax) {
        log.write("WARNING", "could not execute a command", { detail });
        break;
      }
      if (tries === 1) log.write("WARNING", "a command cannot be started yet", { detail });
      await pause(START_PAUSE_MS, signal);
    }
  }
  return false;
}

function untilEnded(
  child: ChildProcessByStdio<null, Readable, Readable>,
  text: string,
  log: Log,
  signal: AbortSignal,
): Promise<boolean> {
  return new Promise((resolve) => {
    const slow = setTimeout(() => {
      log.write("WARNING", `a command still runs after ${LONG_MS / 1000} seconds`, {
        detail: text,
      });
    }, LONG_MS);
    const output = new Output(log);
    output.take(child.stdout);
    output.take(child.stderr);
    const over = (successful: boolean) => {
      clearTimeout(slow);
      signal.removeEventListener("abort", left);
      resolve(successful);
    };
    const left = () => {
      child.unref();
      over(false);
    };
    signal.addEventListener("abort", left, { once: true });
    // Not "close", since a server that the script has started may keep the pipes open.
    child.once("exit", (code, by) => {
      if (code !== 0) {
        const end = by === null ? `exited with ${code}` : `was ended by ${by}`;
        log.write("WARNING", `a command ${end}`, { detail: text });
      }
      over(code === 0);
    });
  });
}

/** Logs the output of a command line by line. */
class Output {
  readonly #log: Log;
  #left = OUTPUT_MAX;

  constructor(log: Log) {
    this.#log = log;
  }

  take(stream: Readable): void {
    let rest = "";
    const say = (line: string) => {
      if (line !== "" && this.#left > 0) this.#say(line);
    };
    stream.on("data", (chunk: Buffer) => {
      if (this.#left <= 0) return;
      const lines = (rest + chunk.toString()).split("\n");
      rest = (lines.pop() ?? "").slice(0, LINE_MAX);
      for (const line of lines) say(line);
    });
    stream.on("end", () => say(rest));
    stream.on("error", () => {}); // "exit" reports the end of the command
    if ("unref" in stream && typeof stream.unref === "function") stream.unref();
  }

  #say(line: string): void {
    this.#left -= line.length + 1;
    this.#log.write("LOG", `command output: ${line.slice(0, LINE_MAX)}`);
    if (this.#left <= 0) {
      this.#log.write("WARNING", `more than ${OUTPUT_MAX} bytes of output are not logged`);
    }
  }
}
