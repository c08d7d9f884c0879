/** Ranks the standbys for promotion. A preference never outweighs an acknowledged commit. */

import type { StandbyWal } from "../primary/acceptance.ts";
import { parseSyncNames } from "../synchronous/synchronous.ts";
import { recordedCandidates } from "../synchronous/synchronous_promotion.ts";
import type { PromotionInput, StandbyReport } from "./promotion_input.ts";

/** Replaying more than this takes longer than a few seconds. */
const REPLAY_BACKLOG_MAX_BYTES = 256n * 1024n * 1024n;

export const isPromotable = ({ hasTarget, priority }: StandbyReport): boolean =>
  hasTarget !== true && priority !== 0;

/** Why `isPromotable` is false. */
export const exclusionReason = ({ node, hasTarget }: StandbyReport): string =>
  hasTarget
    ? `node ${node} has a recovery target`
    : `node ${node} may not be promoted (backend_failover_priority${node} is 0)`;

const hasMoreWal = (one: StandbyReport, other: StandbyReport): boolean =>
  one.timeline === other.timeline ? one.lsn > other.lsn : one.timeline > other.timeline;

/** Priority only breaks ties, because a standby with more WAL could not follow the new primary. */
export function isPreferred(one: StandbyReport, other: StandbyReport): boolean {
  if (one.timeline !== other.timeline || one.lsn !== other.lsn) return hasMoreWal(one, other);
  const order =
    Number(one.isDelayed ?? false) - Number(other.isDelayed ?? false) ||
    (other.priority ?? 1) - (one.priority ?? 1) ||
    one.node - other.node;
  return order < 0;
}

export const bestOf = (standbys: readonly StandbyReport[]): StandbyReport | undefined =>
  standbys.find((one) => !standbys.some((other) => isPreferred(other, one)));

/** Whether its promotion would succeed within seconds. */
const isReady = ({ lsn, replayLsn = lsn, ...standby }: StandbyReport): boolean =>
  standby.mayPromote &&
  standby.configError === undefined &&
  standby.isDelayed !== true &&
  standby.isRestoreStuck !== true &&
  lsn - replayLsn <= REPLAY_BACKLOG_MAX_BYTES;

/**
 * Readiness changes from one moment to the next, so two pgpools could disagree on it. It counts only with
 * `synchronous_mode`, whose record shows which standbys have every commit and which one was chosen.
 */
export function chooseCandidate(
  input: PromotionInput,
  eligible: readonly StandbyReport[],
): StandbyReport | undefined {
  const ranked = chooseByRank(input, eligible);
  const recorded = recordedCandidates(input, eligible);
  if (input.synchronous?.record?.successor !== undefined) return bestOf(recorded) ?? ranked;
  if (ranked === undefined || (isReady(ranked) && !ranked.isReplayBlocked)) return ranked;
  const ready = recorded.filter((each) => isReady(each) && !mayBeRestored(input, each, ranked));
  const unblocked = ready.filter(({ isReplayBlocked }) => !isReplayBlocked);
  // Terminating a query costs less than rewinding a standby that has more WAL than the new primary.
  if (isReady(ranked))
    return bestOf(unblocked.filter((each) => !hasMoreWal(ranked, each))) ?? ranked;
  return bestOf(unblocked) ?? bestOf(ready) ?? ranked;
}

/** A recorded standby that is behind both another and the primary's last sample may have lost WAL. */
function mayBeRestored(
  { primaryLsn, isStartup }: PromotionInput,
  standby: StandbyReport,
  other: StandbyReport,
): boolean {
  const hasSampledWal = !isStartup && primaryLsn !== undefined && standby.lsn >= primaryLsn;
  return hasMoreWal(other, standby) && !hasSampledWal;
}

/** A delayed standby may need hours of replay, so it is chosen only if a commit could be lost otherwise. */
function chooseByRank(
  input: PromotionInput,
  eligible: readonly StandbyReport[],
): StandbyReport | undefined {
  const current = bestOf(eligible.filter(({ isDelayed }) => isDelayed !== true));
  const isSafe = current && !eligible.some((each) => mayHaveMoreCommits(input, each, current));
  return isSafe ? current : bestOf(eligible);
}

/** The standbys whose WAL `candidate` must have. That of the others is unacknowledged, or is given up. */
export function requiredStandbys(input: PromotionInput, candidate: StandbyReport): StandbyWal[] {
  const excluded = [...input.standbys, ...input.detached]
    .filter((each) => each.priority === 0 && mayHaveMoreCommits(input, each, candidate))
    .map((each) => ({
      ...each,
      name: `node ${each.node} (backend_failover_priority${each.node} is 0)`,
    }));
  // A recorded successor cannot be replaced, because its promotion may be in progress.
  const hasSuccessor = input.synchronous?.record?.successor !== undefined;
  const ranked = chooseByRank(input, input.standbys.filter(isPromotable));
  if (!hasSuccessor || ranked === undefined || !mayBeRestored(input, candidate, ranked))
    return excluded;
  return [{ ...ranked, name: `node ${ranked.node}` }, ...excluded];
}

/**
 * Whether promoting `candidate` could lose an acknowledged commit that `standby` has. It cannot if
 * commits waited for other standbys, which `dataLossRisk` checks.
 */
function mayHaveMoreCommits(
  { primaryInfo, isStartup, others }: PromotionInput,
  standby: StandbyReport,
  candidate: StandbyReport,
): boolean {
  if (!hasMoreWal(standby, candidate)) return false;
  if (isStartup || standby.timeline !== candidate.timeline) return true;
  const since = primaryInfo?.synchronousSince;
  const rule = parseSyncNames(primaryInfo?.syncNames ?? "");
  if (since === undefined || candidate.lsn < since || typeof rule !== "object") return true;
  const configured = others.find(({ node }) => node === standby.node)?.applicationName;
  return ["*", configured, standby.applicationName].some(
    (name) => name !== undefined && rule.names.includes(name.toLowerCase()),
  );
}
