/** Decides whether the target of a planned promotion has every commit of the primary. */

import type { NodeId } from "../../base/state.ts";
import type { SwitchoverNodes } from "./switchover.ts";

/** For each of two phases. A refusal must come within `ADMIN_WAIT_MS`, when a detach is acknowledged. */
export const CATCH_UP_TIMEOUT_MS = 4000;

export type CatchUpRequest = SwitchoverNodes & {
  /** A primary that is down or in recovery is no reason for a refusal. */
  readonly allowsFailedPrimary?: boolean;
};

export type PrimarySample = {
  /** One more than the highest ID of a transaction that had ended. */
  readonly nextXid: bigint;
  /** A transaction with an ID was open. */
  readonly hasWriters: boolean;
  /** Follows the commit records of all transactions that had ended. */
  readonly lsn: bigint;
};

/** Whether `first.lsn` still covers every commit, and no other is under way. */
export const isIdleBetween = (first: PrimarySample, second: PrimarySample): boolean =>
  !first.hasWriters && !second.hasWriters && first.nextXid === second.nextXid;

export const lagMessage = (
  { from, to }: SwitchoverNodes,
  lagBytes: bigint,
  timeoutMs: number,
): string =>
  `node ${to} is ${formatBytes(lagBytes)} behind node ${from} and did not catch up within ${timeoutMs / 1000} s`;

/** Like pg_size_pretty(). */
export function formatBytes(bytes: bigint): string {
  let size = Number(bytes);
  for (const unit of ["bytes", "kB", "MB", "GB"]) {
    if (size < 10 * 1024) return `${Math.round(size)} ${unit}`;
    size /= 1024;
  }
  return `${Math.round(size)} TB`;
}

/** `writers` describes the processes with an open write transaction. Short transactions may be missed. */
export const writesMessage = (node: NodeId, writers: readonly string[]): string =>
  `node ${node} still receives writes${writers.length > 0 ? ` from ${writers.join(", ")}` : ""}`;

export const lagHint = (to: NodeId): string =>
  `Retry when node ${to} has caught up. ${forceHint(to)}`;

export const writesHint = (to: NodeId): string =>
  `Stop direct clients and scheduled jobs on the primary, and retry when node ${to} has caught up. ${forceHint(to)}`;

const forceHint = (to: NodeId): string =>
  `To accept the loss of commits, run "pgpool pcp promote_node --switchover --force -n ${to}".`;
