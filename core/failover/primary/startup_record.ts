/** Decides which primary a start from URLs must assume, given the saved records and the servers that respond. */

import type { Lineage } from "../../base/state.ts";
import { supersedes } from "./primary.ts";

/** A server, as `host:port`, with its cluster and timeline. A standby's timeline is a lower bound. */
export type ServerTimeline = { readonly server: string; readonly lineage: Lineage };

export type StartupEvidence = {
  /** The configured servers that were once the primary. */
  readonly saved: readonly ServerTimeline[];
  readonly responding: readonly (ServerTimeline & { readonly isPrimary: boolean })[];
  readonly isAnyDown: boolean;
};

/** No server on an older timeline than the result may receive writes. */
export function startupRecord(evidence: StartupEvidence): ServerTimeline | undefined {
  const { saved, responding, isAnyDown } = evidence;
  // A standby on a newer timeline reveals a promotion that happened while pgpool was stopped.
  const witnesses = responding.filter(
    ({ isPrimary, lineage }) =>
      isAnyDown &&
      !isPrimary &&
      responding.some((other) => other.isPrimary && supersedes(lineage, other.lineage)),
  );
  return [...saved.filter((record) => !isStale(record, responding)), ...witnesses]
    .sort((a, b) => b.lineage.timeline - a.lineage.timeline)
    .map(({ server, lineage }) => ({ server, lineage }))[0];
}

/** Whether the cluster was created again, or restored to a time before the record. */
export function isStale(record: ServerTimeline, responding: readonly ServerTimeline[]): boolean {
  const { systemIdentifier } = record.lineage;
  if (responding.some(({ lineage }) => lineage.systemIdentifier !== systemIdentifier)) return true;
  return (
    responding.some(({ server }) => server === record.server) &&
    responding.every(({ lineage }) => supersedes(record.lineage, lineage))
  );
}
