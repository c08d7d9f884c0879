/**
 * Runs replication_delay_source_cmd, which measures the delay of the standbys. Errors are logged, and the
 * delays stay the same.
 */

import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  type DelayTarget,
  delayCommandLine,
  parseDelays,
} from "../../../core/failover/health/delay_output.ts";
import { runForOutput } from "../../util/command_output.ts";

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
  const ended = await runForOutput(line, {
    timeoutMs: config.replication_delay_source_timeout * 1000,
    outputMax: OUTPUT_MAX,
    signal,
  });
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
