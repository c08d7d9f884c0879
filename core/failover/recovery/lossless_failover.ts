/**
 * Decides whether an old primary's diverged commits were never acknowledged. Its own setting cannot
 * show that: the promotion may have been forced, or the setting may be newer than the commits. So a
 * failover that `synchronous_mode` has verified is recorded on the servers, where `pgpool rejoin` reads it.
 */
import { z } from "zod";
import type { PromotionInput } from "../promotion/promotion_input.ts";
import { formatLsn, parseLsn } from "../servers/lsn.ts";
import type { WalPosition } from "../servers/timeline.ts";
import { requiredNames } from "../synchronous/synchronous.ts";
import { withRecordedStandbys } from "../synchronous/synchronous_promotion.ts";
import type { SynchronousRecord } from "../synchronous/synchronous_record.ts";

/** No commit on `timeline` after `lsn` was acknowledged, provided that it had to wait for `standbys`. */
export type LosslessFailover = Pick<
  SynchronousRecord,
  "systemIdentifier" | "timeline" | "lsn" | "standbys"
>;

export const LOSSLESS_FAILOVERS = "pgpool.lossless_failovers";
/** An old primary may stay down during further failovers. */
const FAILOVERS_MAX = 8;

/** Reads the file, so no reload is needed. */
export const losslessFailoversSql = `SELECT setting FROM pg_catalog.pg_file_settings
  WHERE name = '${LOSSLESS_FAILOVERS}' ORDER BY seqno DESC LIMIT 1`;

const schema = z.array(
  z.object({
    system_identifier: z.string(),
    timeline: z.int(),
    lsn: z.string().transform(parseLsn).pipe(z.bigint()),
    standbys: z.array(z.string()).min(1).readonly(),
  }),
);

/** An invalid value counts as empty. */
export function parseLosslessFailovers(text: string): readonly LosslessFailover[] {
  try {
    return schema
      .parse(JSON.parse(text))
      .map(({ system_identifier, ...rest }) => ({ systemIdentifier: system_identifier, ...rest }));
  } catch {
    return [];
  }
}

export const formatLosslessFailovers = (failovers: readonly LosslessFailover[]): string =>
  JSON.stringify(
    failovers.slice(-FAILOVERS_MAX).map(({ systemIdentifier, timeline, lsn, standbys }) => ({
      system_identifier: systemIdentifier,
      timeline,
      lsn: formatLsn(lsn),
      standbys,
    })) satisfies z.input<typeof schema>,
  );

/** The record that allowed this promotion, unless some commits did not wait for its standbys. */
export function losslessRecordOf(input: PromotionInput): SynchronousRecord | undefined {
  const { synchronous, primaryInfo, oldPrimary } = withRecordedStandbys(input);
  // Standbys that are ahead of a restored primary seem to confirm its commits.
  const isRestored = oldPrimary.kind === "refused" && oldPrimary.lacksCommits;
  if (primaryInfo === undefined || primaryInfo.asyncCommit !== undefined || isRestored)
    return undefined;
  return synchronous?.record;
}

export type OldPrimaryCommits = {
  readonly systemIdentifier: string;
  readonly fork: WalPosition;
  /** Its current settings. */
  readonly synchronousStandbyNames: string;
  readonly synchronousCommit: string;
  /** It committed again after a shutdown or crash at or after the fork. */
  readonly isRestarted: boolean;
};

/** Why a commit after the fork may have been acknowledged, or undefined if none was. */
export function acknowledgmentRisk(
  server: OldPrimaryCommits,
  failovers: readonly LosslessFailover[],
): string | undefined {
  const { fork, synchronousStandbyNames, synchronousCommit } = server;
  const failover = failovers.find(
    ({ systemIdentifier, timeline, lsn }) =>
      systemIdentifier === server.systemIdentifier &&
      timeline === fork.timeline &&
      lsn === fork.lsn,
  );
  if (failover === undefined) return "synchronous_mode did not record the failover as lossless";
  if (server.isRestarted) return "the server was restarted as a primary";
  const required = requiredNames(synchronousStandbyNames);
  const missing = failover.standbys.find((name) => !required.includes(name));
  if (missing !== undefined) return `its synchronous_standby_names does not require "${missing}"`;
  const waits = ["on", "remote_apply"].includes(synchronousCommit);
  return waits ? undefined : `its synchronous_commit is ${synchronousCommit}`;
}
