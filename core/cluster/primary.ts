/** Selects the primary from the servers' pg_is_in_recovery() results. */

import type { NodeId } from "../base/state.ts";

export type RoleAnswer = {
  readonly node: NodeId;
  readonly inRecovery: boolean;
  /** A standby's upstream node. Undefined if unknown, not a configured node, or not queried. */
  readonly streamsFrom?: NodeId | undefined;
  /** For a primary in streaming replication; undefined when it could not be read. */
  readonly lineage?: Lineage | undefined;
};

/** Shows which of two primaries was promoted later. */
export type Lineage = { readonly systemIdentifier: string; readonly timeline: number };

/** Whether `one` was promoted after `other` was the primary of the same cluster. */
export const succeeds = (one: Lineage | undefined, other: Lineage | undefined): boolean =>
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
  if (succeeds(last, candidate))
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
  readonly present: NodeId | undefined;
  /**
   * The current primary's last known lineage. Prevents an older primary from replacing it while it
   * is unreachable.
   */
  readonly presentLineage?: Lineage | undefined;
};

export type PrimaryVerdict = {
  readonly primary: NodeId | undefined;
  /** False primaries: their servers are primaries, but the standbys follow another one. */
  readonly invalid: readonly NodeId[];
};

export function judgePrimary(answers: readonly RoleAnswer[], rules: PrimaryRules): PrimaryVerdict {
  if (rules.alwaysPrimary !== undefined) return { primary: rules.alwaysPrimary, invalid: [] };
  const silent = answers.some(({ node }) => node === rules.present)
    ? undefined
    : rules.presentLineage;
  const calling = answers.filter(
    ({ inRecovery, lineage }) => !inRecovery && !succeeds(silent, lineage),
  );
  const primaries = calling.map(({ node }) => node);
  const standbys = answers.filter((answer) => answer.inRecovery);
  if (primaries.length > 1 && standbys.length === 0) {
    const newest = unsucceeded(calling, primaries);
    const primary = staying(primaries, newest, rules) ?? newest[0];
    const others = primaries.filter((node) => node !== primary);
    return { primary, invalid: rules.detachFalsePrimary ? others : [] };
  }
  const invalid =
    rules.detachFalsePrimary && standbys.length > 0 ? falseOnes(primaries, standbys) : [];
  const valid = primaries.filter((node) => !invalid.includes(node));
  const candidates = unsucceeded(calling, valid);
  return { primary: staying(valid, candidates, rules) ?? candidates.at(-1), invalid };
}

/**
 * With detach_false_primary the current primary is retained, and a second promoted server is the
 * false one.
 */
const staying = (
  valid: readonly NodeId[],
  newest: readonly NodeId[],
  { present, detachFalsePrimary }: PrimaryRules,
): NodeId | undefined => (detachFalsePrimary ? valid : newest).find((node) => node === present);

/** The nodes in `among` that no other node in it supersedes. */
function unsucceeded(answers: readonly RoleAnswer[], among: readonly NodeId[]): readonly NodeId[] {
  const lineageOf = (node: NodeId) => answers.find((answer) => answer.node === node)?.lineage;
  return among.filter(
    (node) => !among.some((other) => succeeds(lineageOf(other), lineageOf(node))),
  );
}

/**
 * If all standbys follow one primary, the other primaries are false. Otherwise none is known to be.
 */
function falseOnes(
  primaries: readonly NodeId[],
  standbys: readonly RoleAnswer[],
): readonly NodeId[] {
  const owned = primaries.map(
    (node) => standbys.filter(({ streamsFrom }) => streamsFrom === node).length,
  );
  if (!owned.includes(standbys.length)) return [];
  return primaries.filter((_, i) => owned[i] !== standbys.length);
}
