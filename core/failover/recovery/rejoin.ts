/** Decides how `pgpool rejoin` makes a data directory a standby, and when it must refuse. */

import { PgpoolError } from "../../base/errors.ts";
import { formatLsn, parseLsn } from "../servers/lsn.ts";
import type { WalPosition } from "../servers/timeline.ts";

export class RejoinFailed extends PgpoolError {}

export type History = {
  readonly timeline: number;
  /** Where each ancestor timeline ended, oldest first. */
  readonly switches: readonly WalPosition[];
};

/** Parses the timeline's history file. */
export function parseHistory(timeline: number, text: string): History {
  const switches = [...text.matchAll(/^\s*(\d+)\s+(\S+)/gm)].flatMap(([, parent, end]) => {
    const lsn = parseLsn(end);
    return lsn === undefined ? [] : [{ timeline: Number(parent), lsn }];
  });
  return { timeline, switches };
}

/** The last position that both histories share. Undefined if they are the same. */
export function forkOf(a: History, b: History): WalPosition | undefined {
  for (let at = 0; ; at++) {
    const [left, right] = [a.switches[at], b.switches[at]];
    if (left === undefined || right === undefined) return left ?? right;
    if (left.lsn !== right.lsn) return left.lsn < right.lsn ? left : right;
    if ((a.switches[at + 1] ?? a).timeline !== (b.switches[at + 1] ?? b).timeline) return left;
  }
}

/** The start of the WAL segment with this file name. */
export const segmentStart = (name: string, size: bigint): bigint =>
  (BigInt(`0x${name.slice(8, 16)}`) << 32n) + BigInt(`0x${name.slice(16, 24)}`) * size;

/** The file that recovery along `history` reads for this position. */
export function segmentName(history: History, position: bigint, size: bigint): string {
  const start = position - (position % size);
  // The segment in which a timeline begins is named after that timeline.
  const { timeline } = history.switches.find(({ lsn }) => lsn >= start + size) ?? history;
  return [BigInt(timeline), start >> 32n, (start & 0xffff_ffffn) / size]
    .map((field) => field.toString(16).toUpperCase().padStart(8, "0"))
    .join("");
}

export type Source = {
  /** host:port */
  readonly name: string;
  readonly systemIdentifier: string;
  readonly history: History;
  /** pgpool uses it as the primary, so it is not merely a writable server. */
  readonly isConfirmed: boolean;
};

/** An old primary may still be running, so the newest timeline wins. */
export function newestPrimary<T extends Source>(primaries: readonly T[]): T | undefined {
  const confirmed = primaries.filter(({ isConfirmed }) => isConfirmed);
  const [newest, ...others] = (confirmed.length > 0 ? confirmed : primaries).toSorted(
    (a, b) => b.history.timeline - a.history.timeline,
  );
  if (newest === undefined) return undefined;
  const rival = others.find(
    ({ name, systemIdentifier, history }) =>
      name !== newest.name &&
      (systemIdentifier !== newest.systemIdentifier ||
        history.timeline === newest.history.timeline),
  );
  if (rival === undefined) return newest;
  throw new RejoinFailed(`servers ${newest.name} and ${rival.name} are both primaries`, {
    hint: "Specify only the current primary in the URL.",
  });
}

export type Target = {
  readonly systemIdentifier: string;
  readonly history: History;
  readonly isStandby: boolean;
  /** The start of the last checkpoint record. */
  readonly checkpoint: bigint;
  readonly minRecoveryPoint: bigint;
};

export function requireSameCluster(systemIdentifier: string, source: Source): void {
  if (systemIdentifier === source.systemIdentifier) return;
  throw new RejoinFailed("the data directory belongs to another cluster", {
    detail: `Its system identifier is ${systemIdentifier}, and that of ${source.name} is ${source.systemIdentifier}.`,
    hint: "Check -D and the URL. To create a standby in place of a new, unused cluster, empty its data directory first.",
  });
}

export type WalScan = {
  /** The target's last record after the fork, if it has any. */
  readonly lastRecord: bigint | undefined;
  /** Its commits after the fork. */
  readonly commits: number;
  /** One of them follows a shutdown or crash after the fork. */
  readonly hasCommitAfterRestart?: boolean;
  /** The last record before the fork. */
  readonly lastSharedRecord?: bigint | undefined;
  /** An upper bound of the end of its WAL. Only needed for a primary without records after the fork. */
  readonly end?: bigint | undefined;
};

export type RejoinPlan = {
  readonly method: "follow" | "rewind" | "copy";
  /** Describes the data that would be discarded. */
  readonly loss?: string;
  /** It is an earlier copy of an old primary, which can follow only if its WAL equals the primary's. */
  readonly isRestored?: true;
  /** The number of commits, if they are all that `loss` describes. */
  readonly commits?: number;
};

/** @throws RejoinFailed if no option makes it safe to overwrite the target */
export function planRejoin(target: Target, source: Source, scan: WalScan): RejoinPlan {
  requireSameCluster(target.systemIdentifier, source);
  const { timeline } = target.history;
  const fork = forkOf(target.history, source.history);
  if (fork === undefined) {
    if (target.isStandby) return { method: "follow" };
    throw new RejoinFailed("the data directory belongs to the current primary", {
      detail: `It is a primary on timeline ${timeline}, as is ${source.name}.`,
      hint: "Switch over to another server first.",
    });
  }
  if (timeline >= source.history.timeline && !source.isConfirmed) {
    throw new RejoinFailed(`the data directory may be newer than the primary at ${source.name}`, {
      detail: `It is on timeline ${timeline}, and that server is on timeline ${source.history.timeline}.`,
      hint: "If that server is the current primary, use the URL of pgpool, or an empty directory.",
    });
  }
  const position = `${formatLsn(fork.lsn)} on timeline ${fork.timeline}`;
  const unknown = `It may have committed transactions after ${position} that the primary lacks.`;
  // pg_rewind cannot tell apart two timelines that have the same number.
  if (timeline !== fork.timeline) return { method: "copy", loss: unknown };
  const { lastRecord, commits, end = fork.lsn } = scan;
  // An old primary has all WAL up to the fork. One with less was restored, and may have diverged earlier.
  if (!target.isStandby && end < fork.lsn) return { method: "copy", isRestored: true };
  const isPastFork = target.checkpoint >= fork.lsn || target.minRecoveryPoint > fork.lsn;
  if (lastRecord === undefined && !isPastFork) return { method: "follow" };
  const isWalMissing = lastRecord === undefined || lastRecord < target.checkpoint;
  if (isWalMissing) return { method: "rewind", loss: unknown };
  if (commits === 0) return { method: "rewind" };
  const count = countOf(commits, "committed transaction");
  const loss = `It has ${count} after ${position} that the primary lacks.`;
  return { method: "rewind", loss, commits };
}

/** Commits that were never acknowledged are no loss. `risk` is from `acknowledgmentRisk`. */
export const withAcknowledgments = (
  { method, loss }: RejoinPlan,
  risk: string | undefined,
): RejoinPlan =>
  risk === undefined
    ? { method }
    : { method, loss: `${loss} Clients may have seen them succeed, because ${risk}.` };

export const countOf = (count: number, noun: string): string =>
  `${count} ${noun}${count === 1 ? "" : "s"}`;

/** What the timeline histories do not show. */
export type Conditions = {
  readonly isStandby: boolean;
  /** A base backup that has never been started. */
  readonly isBackup: boolean;
  /** It has replayed more of the primary's timeline than the primary has written. */
  readonly isAhead: boolean;
  /** The primary or the archive has the WAL that it needs to catch up. */
  readonly isWalAvailable: boolean;
  /** Why pg_rewind cannot be used. */
  readonly rewindObstacle: string | undefined;
  /** Unlogged relations whose rows would survive a restart as a primary. */
  readonly unloggedRelations: number;
  /** Logical replication slots that the primary lacks. */
  readonly logicalSlots: readonly string[];
  /** Files in database directories that PostgreSQL did not create. */
  readonly unknownFiles: readonly string[];
};

/** Even without diverged commits, the old files may be the last copy of an earlier state. */
export const fullCopyLoss = (reason: string): string =>
  `A full copy must replace it, because ${reason}.`;

/** Falls back to a full copy where necessary, and adds all else that the method would discard. */
export function completePlan(plan: RejoinPlan, conditions: Conditions): RejoinPlan {
  const { isStandby, unloggedRelations, logicalSlots, unknownFiles } = conditions;
  const reason = fullCopyReason(plan, conditions);
  const method = reason === undefined ? plan.method : "copy";
  const losses = [
    plan.loss,
    reason !== undefined && fullCopyLoss(reason),
    method !== "follow" && conditions.isBackup && "It is a base backup.",
    unloggedRelations > 0 && `It has data in ${countOf(unloggedRelations, "unlogged relation")}.`,
    (method !== "follow" || !isStandby) &&
      logicalSlots.length > 0 &&
      `It has logical replication slots that the primary lacks: ${logicalSlots.join(", ")}.`,
    method !== "follow" &&
      unknownFiles.length > 0 &&
      `It has ${countOf(unknownFiles.length, "unknown file")} in its databases, such as "${unknownFiles[0]}".`,
  ].filter((loss) => typeof loss === "string");
  return losses.length === 0 ? { method } : { method, loss: losses.join(" ") };
}

function fullCopyReason(plan: RejoinPlan, conditions: Conditions): string | undefined {
  const { method, isRestored } = plan;
  if (isRestored) return "it was restored to an earlier state, and may have run as a primary since";
  if (method === "copy") return "it was promoted separately";
  if (conditions.isAhead) return "it has replayed WAL that the primary lacks";
  if (!conditions.isWalAvailable) return "the primary has removed the required WAL";
  return method === "rewind" ? conditions.rewindObstacle : undefined;
}
