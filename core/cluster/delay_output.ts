/**
 * The command line of replication_delay_source_cmd, and its output: a number of milliseconds for each node
 * that is not the primary.
 */

import type { LogSeverity } from "../base/ports.ts";
import type { NodeId } from "../base/state.ts";

export type DelayTarget = {
  readonly id: NodeId;
  readonly hostname: string;
  readonly port: number;
};

/** The command with `host:port` of each standby as arguments, for `/bin/sh -c`. */
export function delayCommandLine(command: string, targets: readonly DelayTarget[]): string {
  return [command, ...targets.map((target) => shellWord(addressOf(target)))].join(" ");
}

function addressOf({ id, hostname, port }: DelayTarget): string {
  return hostname === "" || port === 0 ? `unknown_node_${id}` : `${hostname}:${port}`;
}

/** Quotes the host name for the shell. Pgpool-II does not quote it. */
const shellWord = (text: string): string =>
  /^[\w.:/@%+-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;

type DelayOutput = {
  /** Microseconds; Infinity when unknown. A node that is missing here keeps its last delay. */
  readonly delays: ReadonlyMap<NodeId, number>;
  readonly complaints: readonly { readonly severity: LogSeverity; readonly message: string }[];
};

/** A longer delay is accepted but logged as a likely error. */
const PLAUSIBLE_MAX_MS = 3_600_000;

export function parseDelays(output: string, targets: readonly DelayTarget[]): DelayOutput {
  const words = output.split(/[ \t\r\n]+/).filter((word) => word !== "");
  const delays = new Map<NodeId, number>();
  const complaints: { severity: LogSeverity; message: string }[] = [];
  if (words.length !== targets.length) {
    const found = words.length === 0 ? "produced no output" : `printed ${words.length} values`;
    const message = `replication delay command ${found}, expected ${targets.length} values`;
    complaints.push({ severity: "WARNING", message });
  }
  for (const [index, { id }] of targets.entries()) {
    const word = words[index];
    if (word === undefined) continue;
    const { delayMs, complaint } = delayOf(word);
    if (delayMs !== undefined) delays.set(id, Math.round(delayMs * 1000));
    if (complaint === undefined) continue;
    const severity = delayMs === undefined ? "LOG" : "WARNING";
    complaints.push({ severity, message: `node ${id}: ${complaint}` });
  }
  return { delays, complaints };
}

type Read = { readonly delayMs: number | undefined; readonly complaint?: string };

function delayOf(word: string): Read {
  const delayMs = /^[+-]?(?:\d+(?:\.\d*)?|\.\d+)(?:e[+-]?\d+)?$/i.test(word)
    ? Number(word)
    : undefined;
  if (delayMs === -1) {
    const complaint = "reported as down by external command (delay -1), relying on health check";
    return { delayMs: undefined, complaint };
  }
  if (delayMs === undefined || !Number.isFinite(delayMs) || delayMs < 0) {
    const complaint = `invalid replication delay "${word.slice(0, 64)}", taken as not known`;
    return { delayMs: Number.POSITIVE_INFINITY, complaint };
  }
  if (delayMs > PLAUSIBLE_MAX_MS) {
    return { delayMs, complaint: `replication delay of ${delayMs} ms is very long` };
  }
  return { delayMs };
}
