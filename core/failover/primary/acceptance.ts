/**
 * Decides whether a server has every acknowledged commit, and may therefore be the primary. Built-in
 * promotion applies it to its candidate and to writable servers, and so does `pgpool rejoin --before-start`.
 */

import type { Lineage } from "../../base/state.ts";
import { formatLsn, mayBeInsideRecord } from "../servers/lsn.ts";
import type { WalPosition } from "../servers/timeline.ts";
import { isRecordOf, type SynchronousRecord } from "../synchronous/synchronous_record.ts";

/** A server that accepts writes, or would after a start or promotion. Unknown values are not compared. */
export type WritableServer = Lineage & {
  /** Changes at each restart. */
  readonly serverId?: string | undefined;
  /** The end of its flushed WAL, including any partial record. */
  readonly lsn: bigint | undefined;
  /** An upper bound of the end of its WAL when it was last started or promoted. */
  readonly startLsn?: bigint | undefined;
  /** How far it had received WAL when it was promoted. Undefined after a restart or a recovery target. */
  readonly receivedLsn?: bigint | undefined;
  /** A standby that is about to be promoted. */
  readonly isCandidate?: boolean;
  /** Where each ancestor timeline ended. */
  readonly switches?: readonly WalPosition[] | undefined;
};

export type StandbyWal = Lineage & {
  readonly name: string;
  /** Its name in the record of `synchronous_mode`. */
  readonly synchronousName?: string;
  readonly lsn: bigint;
  /** Its replay position, if replay is waiting for more WAL. */
  readonly idleReplayLsn?: bigint | undefined;
};

/** Must be read before the server's position, which a standby could otherwise overtake. */
export type CommitEvidence = {
  /** The last accepted primary, and a lower bound of the end of its WAL. */
  readonly last?: Pick<WritableServer, keyof Lineage | "serverId" | "lsn"> | undefined;
  readonly standbys: readonly StandbyWal[];
  /** Every other server is in `standbys`, so none can be a primary. */
  readonly areAllStandbys?: boolean;
  /** The record of `synchronous_mode`, and the server's name as it would appear there. */
  readonly synchronous?: { readonly record: SynchronousRecord; readonly name: string } | undefined;
  /** How many bytes of the last primary's WAL a promoted server may lack. 0 if undefined. */
  readonly maxLag?: number | undefined;
  /** The last primary still accepts writes under `synchronous_mode`, so no position is final. */
  readonly isLastCommitting?: boolean;
};

/** Whether it is the accepted primary, still running, so that no other evidence is needed. */
export const isUnchanged = (server: WritableServer, last: CommitEvidence["last"]): boolean =>
  last?.serverId !== undefined &&
  server.serverId === last.serverId &&
  server.timeline === last.timeline &&
  (server.lsn ?? 0n) >= (last.lsn ?? 0n);

/** Returns why the server may lack acknowledged commits; undefined if nothing indicates that. */
export function missingCommits(
  server: WritableServer,
  evidence: CommitEvidence,
): string | undefined {
  if (isUnchanged(server, evidence.last)) return undefined;
  const last = newestRecord(evidence);
  const standbys = evidence.standbys.filter(
    (each) =>
      each.systemIdentifier === server.systemIdentifier && !hasDiverged(each, server, evidence),
  );
  const expected = last ?? standbys[0] ?? evidence.standbys[0] ?? server;
  if (server.systemIdentifier !== expected.systemIdentifier)
    return `its system identifier is ${server.systemIdentifier}, and the cluster's is ${expected.systemIdentifier}`;
  if (last !== undefined && last.timeline > server.timeline)
    return `it is a former primary on timeline ${server.timeline}, and the cluster is on timeline ${last.timeline}`;
  const newer = standbys.find(({ timeline }) => timeline > server.timeline);
  if (newer !== undefined)
    return `${newer.name} is on timeline ${newer.timeline}, so another server was promoted`;
  if (wasSynchronousStandby(server, evidence, last)) return undefined;

  // WAL on a timeline that the cluster has left was never acknowledged, or was given up.
  const isFollowed = standbys.some(({ timeline }) => timeline === server.timeline);
  const oldest = last?.timeline ?? (isFollowed ? server.timeline : 0);
  for (const standby of standbys.filter(({ timeline }) => timeline >= oldest)) {
    const gap = gapTo(server, { ...standby, lsn: lastRecordEnd(standby) }, standby.name);
    if (gap !== undefined) return gap;
  }
  const gap = last && gapToLastPrimary(server, last, evidence.maxLag ?? 0);
  if (gap !== undefined) return gap;
  if (evidence.isLastCommitting)
    return "it was not a synchronous standby, and the primary still commits without it";
  // The recorded position can be a second old, so only a standby can show what was committed since.
  const shared = evidence.synchronous?.record;
  const hasForked = shared !== undefined && shared.timeline === oldest && oldest < server.timeline;
  if (!hasForked || standbys.length > 0) return undefined;
  return `it left timeline ${oldest} without being a synchronous standby, and no standby responds`;
}

type LastPrimary = NonNullable<CommitEvidence["last"]>;

/** The synchronous record is shared, so it also covers failovers that this pgpool has missed. */
function newestRecord({ last, synchronous }: CommitEvidence): LastPrimary | undefined {
  const shared = synchronous?.record;
  if (last === undefined || shared === undefined) return last ?? shared;
  const isNewer =
    shared.systemIdentifier === last.systemIdentifier && shared.timeline > last.timeline;
  return isNewer ? shared : last;
}

/** Whether a standby is on a timeline that never replaced the recorded primary, and so has no commit. */
function hasDiverged(
  standby: StandbyWal,
  server: WritableServer,
  evidence: CommitEvidence,
): boolean {
  const { synchronous, areAllStandbys = false } = evidence;
  if (standby.timeline <= server.timeline || server.isCandidate) return false;
  if (newestRecord(evidence)?.timeline !== server.timeline) return false;
  if (synchronous === undefined || !isRecordOf(synchronous.record, synchronous.name, server))
    return areAllStandbys;
  const { successor, standbys } = synchronous.record;
  // A standby that is still in the record may follow a manual promotion that pgpool has missed.
  const wasRemoved = standbys.length > 0 && !standbys.includes(standby.synchronousName ?? "");
  return successor === undefined && (areAllStandbys || wasRemoved);
}

/** WAL that a standby has received but cannot replay is a partial record, which holds no commit. */
const lastRecordEnd = ({ lsn, idleReplayLsn }: StandbyWal): bigint =>
  mayBeInsideRecord(lsn) ? (idleReplayLsn ?? lsn) : lsn;

/** Every commit waited for such a standby, so any further WAL on other servers is unacknowledged. */
function wasSynchronousStandby(
  server: WritableServer,
  { synchronous }: CommitEvidence,
  last: LastPrimary | undefined,
): boolean {
  if (synchronous === undefined) return false;
  const { record, name } = synchronous;
  return (
    record.systemIdentifier === server.systemIdentifier &&
    record.timeline === last?.timeline &&
    record.timeline < server.timeline &&
    (record.successor === name || record.standbys.includes(name)) &&
    (endOn(server, record.timeline) ?? record.lsn) >= record.lsn
  );
}

function gapToLastPrimary(
  server: WritableServer,
  { timeline, lsn, serverId }: LastPrimary,
  maxLag: number,
): string | undefined {
  if (lsn === undefined) return undefined;
  const end = endOn(server, timeline);
  if (timeline < server.timeline || server.isCandidate) {
    if (end === undefined || Number(lsn - end) <= maxLag) return undefined;
    const gap = gapTo(server, { timeline, lsn }, "the last primary");
    const isLimited = gap !== undefined && (server.isCandidate || maxLag > 0);
    return isLimited
      ? `${gap}: a lag of ${lsn - end} bytes exceeds failover_max_lag (${maxLag} bytes)`
      : gap;
  }
  // A server that restarted from an old snapshot may since have written past that position.
  const hasRestarted = serverId !== undefined && serverId !== server.serverId;
  const inherited = hasRestarted ? (server.startLsn ?? end) : end;
  return gapTo(server, { timeline, lsn }, "the last primary", inherited);
}

/** An upper bound of the server's WAL on its own or an older timeline. 0 if that is no ancestor. */
function endOn(server: WritableServer, timeline: number): bigint | undefined {
  if (timeline === server.timeline) return server.lsn;
  const { switches, startLsn = server.lsn, receivedLsn = 0n } = server;
  const fork = switches?.find((each) => each.timeline === timeline);
  if (switches !== undefined && fork !== switches.at(-1)) return fork?.lsn ?? 0n;
  const end = switches === undefined ? startLsn : (fork?.lsn ?? 0n);
  // A promotion forks the timeline before a partial record.
  return end && receivedLsn > end && mayBeInsideRecord(receivedLsn) ? receivedLsn : end;
}

function gapTo(
  server: WritableServer,
  known: WalPosition,
  holder: string,
  end = endOn(server, known.timeline),
): string | undefined {
  if (end === undefined || end >= known.lsn) return undefined;
  if (end === 0n && known.timeline !== server.timeline)
    return `its history does not include timeline ${known.timeline} of ${holder}`;
  return `it lacks the WAL from ${formatLsn(end)} to ${formatLsn(known.lsn)} on timeline ${known.timeline}, which ${holder} had`;
}

export type LagRules = {
  readonly isSynchronousMode: boolean;
  /** `failover_max_lag`. */
  readonly failoverMaxLag: number;
  /** The last primary still accepts writes. */
  readonly isLastRunning: boolean;
  /** Standbys follow the promoted server, or it was synchronous: another pgpool may have promoted it. */
  readonly mayBeFailover: boolean;
};

/** `CommitEvidence.maxLag`: an external promotion may lose no more than a built-in one. */
export function allowedLag(rules: LagRules): number {
  if (rules.isSynchronousMode || (rules.isLastRunning && !rules.mayBeFailover)) return 0;
  return rules.failoverMaxLag < 0 ? Number.POSITIVE_INFINITY : rules.failoverMaxLag;
}
