/**
 * The command line of replication_delay_source_cmd, and its output: a number of milliseconds for each node
 * that is not the primary.
 */

import type { LogSeverity } from "../../base/ports.ts";
import type { NodeId } from "../../base/state.ts";

export type DelayTarget = {
  readonly id: NodeId;
  readonly hostname: string;
  readonly port: number;
};

/** The command with `host:port` of each standby as arguments, for `/bin/sh -c`. */
export function delayCommandLine(command: string, targets: readonly DelayTarget[]): string {
  return [command, ...targets.map((target) => shellQuote(addressOf(target)))].join(" ");
}

function addressOf({ id, hostname, port }: DelayTarget): string {
  return hostname === "" || port === 0 ? `unknown_node_${id}` : `${hostname}:${port}`;
}

/** Quotes the host name for the shell. Pgpool-II does not quote it. */
const shellQuote = (text: string): string =>
  /^[\w.:/@%+-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

type DelayOutput = {
  /** Microseconds; Infinity when unknown. A node that is missing here keeps its last delay. */
  readonly delays: ReadonlyMap<NodeId, number>;
  readonly warnings: readonly { readonly severity: LogSeverity; readonly message: string }[];
};

/** A longer delay is accepted but logged as a likely error. */
const PLAUSIBLE_MAX_MS = 3_600_000;

export function parseDelays(output: string, targets: readonly DelayTarget[]): DelayOutput {
  const tokens = output.split(/[ \t\r\n]+/).filter((token) => token !== "");
  const delays = new Map<NodeId, number>();
  const warnings: { severity: LogSeverity; message: string }[] = [];
  if (tokens.length !== targets.length) {
    const found = tokens.length === 0 ? "produced no output" : `printed ${tokens.length} values`;
    const message = `replication delay command ${found}, expected ${targets.length} values`;
    warnings.push({ severity: "WARNING", message });
  }
  for (const [index, { id }] of targets.entries()) {
    const token = tokens[index];
    if (token === undefined) continue;
    const { delayMs, warning } = parseDelay(token);
    if (delayMs !== undefined) delays.set(id, Math.round(delayMs * 1000));
    if (warning === undefined) continue;
    const severity = delayMs === undefined ? "LOG" : "WARNING";
    warnings.push({ severity, message: `node ${id}: ${warning}` });
  }
  return { delays, warnings };
}

type ParsedDelay = { readonly delayMs: number | undefined; readonly warning?: string };

function parseDelay(token: string): ParsedDelay {
  const delayMs = /^[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:e[+-]?\d+)?$/i.test(token)
    ? Number(token)
    : undefined;
  if (delayMs === -1) {
    const warning = "reported as down by external command (delay -1), relying on health check";
    return { delayMs: undefined, warning };
  }
  if (delayMs === undefined || !Number.isFinite(delayMs) || delayMs < 0) {
    const warning = `invalid replication delay "${token.slice(0, 64)}", treated as unknown`;
    return { delayMs: Number.POSITIVE_INFINITY, warning };
  }
  if (delayMs > PLAUSIBLE_MAX_MS) {
    return { delayMs, warning: `replication delay of ${delayMs} ms is very long` };
  }
  return { delayMs };
}
