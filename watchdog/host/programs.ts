/** Runs programs of the host for the watchdog, such as `ip` and `arping`, and collects their output. */

import { spawn } from "node:child_process";
import type { Readable } from "node:stream";

export type Program = { readonly file: string; readonly args: readonly string[] };

export type ProgramResult = {
  /** Its exit status; -1 when it could not be run, or was killed. */
  readonly code: number;
  /** Its output on stdout and stderr, up to a limit. */
  readonly output: string;
  /** Failure reason: the output, or the exit status if there was none. */
  readonly why: string;
  readonly wasStarted: boolean;
};

const TIMEOUT_MS = 30_000;
const OUTPUT_MAX = 8192;
/** How long to wait for output after exit, since a child process may keep the pipes open. */
const OUTPUT_DRAIN_MS = 300;

/** Runs a program until exit, timeout or abort. Never rejects. */
export function runProgram({ file, args }: Program, signal?: AbortSignal): Promise<ProgramResult> {
  return new Promise((resolve) => {
    const child = spawn(file, args, { stdio: ["ignore", "pipe", "pipe"], signal });
    const wasStarted = child.pid !== undefined;
    const output = collect(wasStarted ? [child.stdout, child.stderr] : []);
    let timedOut = false;
    const timeout = setTimeout(() => {
      timedOut = true;
      child.kill("SIGKILL");
    }, TIMEOUT_MS);
    const end = (code: number, how: string) => {
      clearTimeout(timeout);
      const text = output();
      resolve({ code, output: text, why: text === "" ? how : text, wasStarted });
    };
    child.once("error", (error) => end(-1, error.message));
    child.once("exit", (status, signal) => {
      const how = timedOut
        ? `it timed out after ${TIMEOUT_MS / 1000} seconds`
        : status === null
          ? `it was terminated by ${signal}`
          : `exit status ${status}`;
      const onDrained = () => end(status ?? -1, how);
      const timer = setTimeout(onDrained, OUTPUT_DRAIN_MS);
      child.once("close", () => {
        clearTimeout(timer);
        onDrained();
      });
    });
  });
}

function collect(streams: readonly Readable[]): () => string {
  let text = "";
  for (const stream of streams) {
    stream.setEncoding("utf8").on("data", (chunk: string) => {
      if (text.length < OUTPUT_MAX) text = (text + chunk).slice(0, OUTPUT_MAX);
    });
    stream.on("error", () => {}); // another event reports the end of the program
    if ("unref" in stream && typeof stream.unref === "function") stream.unref();
  }
  return () => text.trim();
}
