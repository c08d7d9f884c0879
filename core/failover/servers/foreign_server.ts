/** Recognizes a server that does not replicate the primary, so that it serves no reads. */

import type { Lineage } from "../../base/state.ts";
import { formatLsn } from "./lsn.ts";

/** Unknown values are not compared. */
export type WalHistory = {
  readonly systemIdentifier?: string | undefined;
  /** Only for a standby. */
  readonly timeline?: number | undefined;
  /** Only for a standby: its replay position. */
  readonly lsn?: bigint | undefined;
};

export const FOREIGN_SERVER_HINT =
  'Correct its address, or stop it and run "pgpool rejoin" on its host.';

/**
 * Undefined if the server may be a standby of this primary. The primary's position must have been
 * read after the server's, so that its own standby cannot be ahead. That exposes the standby of a
 * copy, which has the same system identifier and timeline.
 */
export function whyForeign(
  { systemIdentifier, timeline = 0, lsn }: WalHistory,
  primary: Lineage & { readonly lsn?: bigint | undefined },
): string | undefined {
  if (systemIdentifier !== undefined && systemIdentifier !== primary.systemIdentifier)
    return `its system identifier is ${systemIdentifier}, and the primary's is ${primary.systemIdentifier}`;
  if (timeline > primary.timeline)
    return `it is on timeline ${timeline}, and the primary is on timeline ${primary.timeline}`;
  if (lsn === undefined || primary.lsn === undefined || lsn <= primary.lsn) return undefined;
  return `it has replayed WAL up to ${formatLsn(lsn)}, and the primary's WAL ends at ${formatLsn(primary.lsn)}`;
}
