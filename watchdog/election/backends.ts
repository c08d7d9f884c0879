/**
 * Decides how a standby pgpool syncs backend status from the leader, and which quarantined backends
 * the leader attaches when quorum is restored.
 */

import { type BackendStatus, REQUEST_FLAGS } from "../protocol/bodies.ts";
import type { BackendView } from "./node.ts";

export type LocalBackends = {
  /** By node id, as in BackendStatus. A backend in quarantine has the status 3. */
  readonly statuses: readonly number[];
  readonly quarantined: readonly number[];
  /** -1 if none. */
  readonly primary: number;
};

export type BackendSync = {
  /** The new status of each backend. Quarantines end. */
  readonly statuses: readonly ("unused" | "waiting" | "down")[];
  readonly primary: number;
  /** The sessions that must connect again. */
  readonly sessions: "all" | "of_backends_gone_down" | "none";
};

const DOWN = 3;

/** `isStreaming`: whether the mode is streaming replication, which has a primary. */
export function syncBackends(
  local: LocalBackends,
  leader: Omit<BackendStatus, "nodeName">,
  isStreaming: boolean,
): BackendSync {
  const statuses = local.statuses.map((localStatus, id) => {
    const reported = leader.statuses[id] ?? localStatus;
    if (reported === 0) return "unused";
    return reported === DOWN ? "down" : "waiting";
  });
  const primary = primaryAfter(local, leader);
  const wasDown = (id: number) => local.statuses[id] === DOWN;
  const wentDown = statuses.some((status, id) => status === "down" && !wasDown(id));
  const cameUp = statuses.some((status, id) => status === "waiting" && wasDown(id));
  const isChanged = wentDown || cameUp || primary !== local.primary;
  if (!isChanged) return { statuses, primary, sessions: "none" };
  const needsAll = !isStreaming || primary !== local.primary;
  const sessions = needsAll ? "all" : wentDown ? "of_backends_gone_down" : "none";
  return { statuses, primary, sessions };
}

/** If the leader knows no primary, a live local primary is retained. */
function primaryAfter(local: LocalBackends, leader: Pick<BackendStatus, "primary">): number {
  const isLive = local.primary >= 0 && local.statuses[local.primary] !== DOWN;
  return leader.primary < 0 && isLive ? local.primary : leader.primary;
}

/** Whether the failover of a primary has begun between these two views. */
export const isNewDetachment = (
  { status: before }: BackendView,
  { status }: BackendView,
): boolean => status.detached !== undefined && status.detached.node !== before.detached?.node;

/** The backends that the leader's pgpool attaches again when the quorum changes. */
export const attachAfterQuorum = (
  quorum: number,
  quarantined: readonly number[],
): { readonly nodes: readonly number[]; readonly flags: number } => ({
  nodes: quorum >= 0 ? quarantined : [],
  flags: REQUEST_FLAGS.update | REQUEST_FLAGS.watchdog,
});
