/**
 * Runs replication_delay_source_cmd, which measures the delay of the standbys. Errors are logged, and the
 * delays stay the same.
 */

import { spawn } from "node:child_process";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import {
  type DelayTarget,
  delayCommandLine,
  parseDelays,
} from "../../core/cluster/delay_output.ts";
import type { Config } from "../../core/config/schema.ts";

/** In bytes; enough for the maximum number of nodes. */
const OUTPUT_MAX = 4095;

/**
 * Returns microseconds by node, or undefined without a command or standbys. The command is killed
 * on abort or timeout.
 */
export async function delaysByCommand(
  config: Config,
  primary: NodeId | undefined,
  log: Log,
  signal: AbortSignal,
): Promise<ReadonlyMap<NodeId, number> | undefined> {
  const { replication_delay_source_cmd: command, backends } = config;
  if (command === "" || primary === undefined || backends.length < 2) return undefined;
  const targets: readonly DelayTarget[] = backends.filter(({ id }) => id !== primary);
  const line = delayCommandLine(command, targets);
  log.write("DEBUG1", "executing replication delay command", { detail: line });
  const ended = await runForOutput(line, config.replication_delay_source_timeout * 1000, signal);
  if (ended.kind === "failed") {
    const detail = ended.stderr.trim() || undefined;
    const message = `replication delay command ${ended.how}: ${command}`;
    if (!signal.aborted) log.write("ERROR", message, { detail });
    return new Map();
  }
  const { delays, warnings } = parseDelays(ended.output, targets);
  for (const { severity, message } of warnings) log.write(severity, message);
  return delays;
}

type CommandResult =
  | { readonly kind: "done"; readonly output: string }
  | { readonly kind: "failed"; readonly how: string; readonly stderr: string };

function runForOutput(
  line: string,
  timeoutMs: number,
  signal: AbortSignal,
): Promise<CommandResult> {
  return new Promise((resolve) => {
    // Use a separate process group so that its children are killed too.
    const child = spawn("/bin/sh", ["-c", line], {
      stdio: ["ignore", "pipe", "pipe"],
      detached: true,
    });
    if (child.pid === undefined) {
      // A failed spawn may have no pipes.
      child.once("error", ({ message }) =>
        resolve({ kind: "failed", how: `failed (${message})`, stderr: "" }),
      );
      return;
    }
    let output = "";
    let stderr = "";
    let ended = false;
    const finish = (how: CommandResult) => {
      if (ended) return;
      ended = true;
      clearTimeout(timer);
      signal.removeEventListener("abort", onAbort);
      child.stdout.destroy();
      child.stderr.destroy();
      resolve(how);
    };
    const fail = (how: string) => finish({ kind: "failed", how, stderr });
    const kill = (how: string) => {
      fail(how);
      killGroup(child.pid);
    };
    const onAbort = () => kill("was canceled");
    const timer = setTimeout(
      () => kill(`timed out after ${timeoutMs / 1000} seconds`),
      clampDelay(timeoutMs),
    );
    signal.addEventListener("abort", onAbort, { once: true });
    child.stdout.on("data", (chunk: Buffer) => {
      output = (output + chunk.toString("latin1")).slice(0, OUTPUT_MAX);
    });
    child.stderr.on("data", (chunk: Buffer) => {
      stderr = (stderr + chunk.toString()).slice(0, OUTPUT_MAX);
    });
    child.once("close", (code, exitSignal) => {
      if (exitSignal !== null) fail(`terminated by signal ${exitSignal}`);
      else if (code !== 0) fail(`failed with exit code ${code}`);
      else finish({ kind: "done", output });
    });
    if (signal.aborted) onAbort();
  });
}

function killGroup(pid: number | undefined): void {
  if (pid === undefined) return;
  try {
    process.kill(-pid, "SIGKILL");
  } catch {
    // Already exited.
  }
}
