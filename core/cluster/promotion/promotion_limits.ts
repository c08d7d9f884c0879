/** The configured limits of built-in promotion: how much WAL it may lose, and how soon it may start. */

import type { BackendConfig } from "../../config/schema.ts";
import { formatLsn } from "../servers/lsn.ts";
import type { PromotionInput, StandbyReport } from "./promotion_input.ts";

/** Returns why `candidate` exceeds `failover_max_lag`. It must have passed `dataLossRisk`. */
export function excessiveLag(input: PromotionInput, candidate: StandbyReport): string | undefined {
  // The candidate has every synchronous commit, so only earlier WAL can hold lost ones.
  const required = input.primaryInfo?.synchronousSince ?? lastKnownLsn(input, candidate);
  const lag = required - candidate.lsn;
  if (input.maxLag < 0 || lag <= input.maxLag) return undefined;
  return `node ${candidate.node} is ${lag} bytes behind the primary's position ${formatLsn(required)}, which exceeds failover_max_lag (${input.maxLag} bytes)`;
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

/**
 * How long a primary may be down before it is replaced. A client's failed connection detaches it at
 * once, but must not shorten the time that the health check retries allow for a restart.
 */
export function restartGraceMs(primary: BackendConfig | undefined): number {
  if (primary === undefined || primary.health_check_period <= 0) return 0;
  return primary.health_check_max_retries * primary.health_check_retry_delay * 1000;
}
