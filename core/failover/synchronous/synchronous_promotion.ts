/** Applies the record of `synchronous_mode` to a promotion. */

import type { PromotionInput, StandbyReport } from "../promotion/promotion_input.ts";
import { formatLsn } from "../servers/lsn.ts";
import { requireAll, requiredNames } from "./synchronous.ts";
import { isRecordOf, type SynchronousRecord } from "./synchronous_record.ts";

/**
 * Reconciles the record with the last sample of the primary. A sample from before the record is
 * outdated. A later one may show that an operator has relaxed the setting.
 */
export function withRecordedStandbys(input: PromotionInput): PromotionInput {
  const { primaryInfo: sample, primaryLsn = 0n, lostName } = input;
  const record = input.synchronous?.record;
  if (!record || !sample || !isRecordOf(record, lostName, sample)) return input;
  const standbys = record.standbys.filter(
    (name) => primaryLsn <= record.lsn || requiredNames(sample.syncNames).includes(name),
  );
  const synchronousSince = sample.asyncCommit === undefined ? record.lsn : undefined;
  return {
    ...input,
    synchronous: { ...input.synchronous, record: { ...record, standbys } },
    primaryInfo: { ...sample, syncNames: requireAll(standbys), synchronousSince },
  };
}

/**
 * A successor that never acknowledged a commit can be replaced once it has stopped, because a restart
 * discards its pending promotion.
 */
export function withoutStoppedSuccessor(input: PromotionInput): PromotionInput {
  const { pendingPromotion: pending, synchronous, others } = input;
  const record = synchronous?.record;
  if (!record || !pending?.areCommitsBlocked || pending.found.kind !== "refused") return input;
  const name = others.find(({ node }) => node === pending.node)?.applicationName.toLowerCase();
  if (record.successor !== name) return input;
  return { ...input, synchronous: { ...synchronous, record: { ...record, successor: undefined } } };
}

/** A recorded standby with less WAL was restored from a backup. The record's own position may be old. */
function requiredLsn({ synchronous }: PromotionInput, { lsn }: SynchronousRecord): bigint {
  const replayed = synchronous?.replayedLsn ?? 0n;
  return replayed > lsn ? replayed : lsn;
}

/** Returns why the record does not prove that `best` has every acknowledged commit. */
export function recordedLossRisk(input: PromotionInput, best: StandbyReport): string | undefined {
  const { lost, lostName, primaryInfo, others, synchronous: { record, error } = {} } = input;
  if (error !== undefined) return `could not read the record of synchronous standbys: ${error}`;
  if (record === undefined || !isRecordOf(record, lostName, primaryInfo ?? best))
    return `no synchronous standby is recorded for node ${lost} on its timeline`;
  if (record.standbys.length === 0)
    return `node ${lost} had no synchronous standby, so any standby may lack acknowledged commits`;

  const reportOf = (name: string) => {
    const node = others.find((each) => each.applicationName.toLowerCase() === name)?.node;
    return [...input.standbys, ...input.detached].find(
      (each) => each.node === node && (each === best || isRecordOf(record, lostName, each)),
    );
  };
  if (record.successor !== undefined && reportOf(record.successor) === undefined)
    return `standby "${record.successor}" may have been promoted`;
  const required = requiredLsn(input, record);
  const isCovered = (each: StandbyReport) =>
    each.lsn >= required && (each === best || (!each.isEndUnknown && each.lsn <= best.lsn));
  if (record.standbys.flatMap((name) => reportOf(name) ?? []).some(isCovered)) return undefined;
  return `node ${best.node} may lack acknowledged commits: the synchronous standbys were ${record.standbys.join(", ")}, with WAL up to at least ${formatLsn(required)}`;
}

/**
 * The standbys that have every acknowledged commit because each commit waited for them, even if another
 * has more WAL. Once a successor is recorded, only that one: its promotion may be in progress.
 */
export function recordedCandidates(
  input: PromotionInput,
  standbys: readonly StandbyReport[],
): readonly StandbyReport[] {
  const record = input.synchronous?.record;
  if (record === undefined) return [];
  return standbys.filter((standby) => {
    const configured = input.others.find(({ node }) => node === standby.node);
    const name = configured?.applicationName.toLowerCase() ?? "";
    return (
      record.standbys.includes(name) &&
      (record.successor ?? name) === name &&
      standby.lsn >= requiredLsn(input, record) &&
      isRecordOf(record, input.lostName, standby)
    );
  });
}
