/** Selects the primary from the servers' pg_is_in_recovery() results. */

import type { Lineage, NodeId } from "../../base/state.ts";

export type RoleReport = {
  readonly node: NodeId;
  readonly inRecovery: boolean;
  /** A standby's upstream node. Undefined if unknown, not a configured node, or not queried. */
  readonly streamsFrom?: NodeId | undefined;
  /** For a primary in streaming replication; undefined when it could not be read. */
  readonly lineage?: Lineage | undefined;
};

/** Whether `one` was promoted after `other` was the primary of the same cluster. */
export const supersedes = (one: Lineage | undefined, other: Lineage | undefined): boolean =>
  one !== undefined &&
  other !== undefined &&
  one.systemIdentifier === other.systemIdentifier &&
  one.timeline > other.timeline;

/** Why a writable server must not replace the last primary; undefined if it may. */
export function whyIneligible(
  candidate: Lineage | undefined,
  last: Lineage | undefined,
  requireSameCluster: boolean,
): string | undefined {
  if (candidate === undefined || last === undefined) return undefined;
  if (supersedes(last, candidate))
    return `it is a former primary on timeline ${candidate.timeline}, and the cluster is on timeline ${last.timeline}`;
  if (requireSameCluster && candidate.systemIdentifier !== last.systemIdentifier)
    return "its system identifier differs from the primary's";
  return undefined;
}

export type PrimaryRules = {
  /** A live ALWAYS_PRIMARY node, which is the primary regardless of what it reports. */
  readonly alwaysPrimary: NodeId | undefined;
  readonly detachFalsePrimary: boolean;
  /**
   * The current primary, preferred when there are several. If undefined, the lowest id wins, as in
   * Pgpool-II.
   */
  readonly current: NodeId | undefined;
  /**
   * The current primary's last known lineage. Prevents an older primary from replacing it while it
   * is unreachable.
   */
  readonly currentLineage?: Lineage | undefined;
};

export type PrimarySelection = {
  readonly primary: NodeId | undefined;
  /** False primaries: their servers are primaries, but the standbys follow another one. */
  readonly invalid: readonly NodeId[];
};

export function selectPrimary(
  reports: readonly RoleReport[],
  rules: PrimaryRules,
): PrimarySelection {
  if (rules.alwaysPrimary !== undefined) return { primary: rules.alwaysPrimary, invalid: [] };
  const unreachableLineage = reports.some(({ node }) => node === rules.current)
    ? undefined
    : rules.currentLineage;
  const claimants = reports.filter(
    ({ inRecovery, lineage }) => !inRecovery && !supersedes(unreachableLineage, lineage),
  );
  const primaries = claimants.map(({ node }) => node);
  const standbys = reports.filter((report) => report.inRecovery);
  if (primaries.length > 1 && standbys.length === 0) {
    const newest = notSuperseded(claimants, primaries);
    const primary = retainedPrimary(primaries, newest, rules) ?? newest[0];
    const others = primaries.filter((node) => node !== primary);
    return { primary, invalid: rules.detachFalsePrimary ? others : [] };
  }
  const invalid =
    rules.detachFalsePrimary && standbys.length > 0 ? falsePrimaries(primaries, standbys) : [];
  const valid = primaries.filter((node) => !invalid.includes(node));
  const candidates = notSuperseded(claimants, valid);
  return { primary: retainedPrimary(valid, candidates, rules) ?? candidates.at(-1), invalid };
}

/**
 * With detach_false_primary the current primary is retained, and a second promoted server is the
 * false one.
 */
const retainedPrimary = (
  valid: readonly NodeId[],
  newest: readonly NodeId[],
  { current, detachFalsePrimary }: PrimaryRules,
): NodeId | undefined => (detachFalsePrimary ? valid : newest).find((node) => node === current);

/** The nodes in `among` that no other node in it supersedes. */
function notSuperseded(
  reports: readonly RoleReport[],
  among: readonly NodeId[],
): readonly NodeId[] {
  const lineageOf = (node: NodeId) => reports.find((report) => report.node === node)?.lineage;
  return among.filter(
    (node) => !among.some((other) => supersedes(lineageOf(other), lineageOf(node))),
  );
}

/**
 * If all standbys follow one primary, the other primaries are false. Otherwise none is known to be.
 */
function falsePrimaries(
  primaries: readonly NodeId[],
  standbys: readonly RoleReport[],
): readonly NodeId[] {
  const standbyCounts = primaries.map(
    (node) => standbys.filter(({ streamsFrom }) => streamsFrom === node).length,
  );
  if (!standbyCounts.includes(standbys.length)) return [];
  return primaries.filter((_, i) => standbyCounts[i] !== standbys.length);
}
