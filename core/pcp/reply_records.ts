/** Reads the records in a PCP reply. */

import { PcpError } from "./frame.ts";
import {
  decodeNodeRecord,
  decodeProcessRecord,
  type NodeRecord,
  type ProcessRecord,
} from "./records.ts";
import type { PcpReply } from "./reply.ts";
import { decodeWatchdogInfo, type WatchdogInfo } from "./watchdog_info.ts";

/** Options of the pcp tools: `verbose` adds titles, `all` adds unused entries. */
export type OutputOptions = { readonly verbose: boolean; readonly all: boolean };

/** Pgpool-II before 4.3 returns a single node in the last frame of the reply. */
export const nodesOf = ({ texts, records }: PcpReply): readonly NodeRecord[] =>
  (texts.length > 0 ? [texts] : records).map(decodeNodeRecord);

/** Slots without a connection are shown only with `-a`; slots without a process are never shown. */
export function visibleProcesses(
  { records }: PcpReply,
  { all }: OutputOptions,
): readonly ProcessRecord[] {
  return records
    .map(decodeProcessRecord)
    .filter((row) => row.get("pool_pid") !== "" && (all || row.get("database") !== ""));
}

export function watchdogOf({ texts }: PcpReply): WatchdogInfo {
  const [json] = texts;
  if (json === undefined) throw new PcpError("invalid watchdog information from PCP server");
  return decodeWatchdogInfo(json);
}
