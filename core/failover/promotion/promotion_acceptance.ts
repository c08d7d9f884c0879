/** Applies the decision of core/failover/primary/acceptance.ts to the standby that would be promoted. */

import { missingCommits } from "../primary/acceptance.ts";
import { requiredStandbys } from "./promotion_candidate.ts";
import type { PromotionInput, StandbyReport } from "./promotion_input.ts";

/**
 * Returns why `candidate` would not be accepted as the primary. `dataLossRisk` and `recordedLossRisk`
 * must have ruled out commits on the standbys whose position is unknown.
 */
export function candidateRefusal(
  input: PromotionInput,
  candidate: StandbyReport,
): string | undefined {
  const { primaryInfo, maxLag } = input;
  const { systemIdentifier, timeline } = primaryInfo ?? candidate;
  // The candidate has every synchronous commit, so only earlier WAL can hold lost ones.
  const lsn = primaryInfo?.synchronousSince ?? lastKnownLsn(input, candidate);
  const why = missingCommits(
    { ...candidate, isCandidate: true },
    {
      last: { systemIdentifier, timeline, lsn },
      standbys: requiredStandbys(input, candidate),
      maxLag: maxLag < 0 ? Number.POSITIVE_INFINITY : maxLag,
    },
  );
  return why && `node ${candidate.node} is the best candidate, but ${why}`;
}

/** A standby that cannot be promoted may have seen a later position than the last sample. */
function lastKnownLsn(input: PromotionInput, candidate: StandbyReport): bigint {
  return (
    [...input.standbys, ...input.detached]
      .filter(({ systemIdentifier }) => systemIdentifier === candidate.systemIdentifier)
      .filter(({ timeline }) => timeline === candidate.timeline)
      .flatMap(({ lsn, upstreamLsn }) => [lsn, upstreamLsn ?? 0n])
      // biome-ignore lint/complexity/useMathMinMax: Math.max rejects bigint
      .reduce((max, lsn) => (lsn > max ? lsn : max), input.primaryLsn ?? 0n)
  );
}
