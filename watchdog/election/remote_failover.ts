/** Decides what to do when the leader stops responding during a primary failover. */

import { nodeId } from "../../core/base/state.ts";
import type { FailoverRequest } from "../../core/failover/transitions/failover_request.ts";
import type { DetachedPrimary } from "../protocol/bodies.ts";

/** A failover that another pgpool has begun. */
export type RemoteFailover = {
  readonly detached: DetachedPrimary;
  /** The leader's last status, serialized, and its arrival time in milliseconds. */
  readonly lastStatus: string;
  readonly receivedAt: number;
  /** The request that this pgpool has started since. */
  readonly begun?: FailoverRequest["kind"];
};

/** An election takes less time than this. */
const LEADER_TIMEOUT_MS = 10_000;

/** The next leader resumes the failover. A pgpool without a leader or a quorum only searches for the primary. */
export function requestAfterLeaderLoss(
  { detached, receivedAt, begun }: RemoteFailover,
  isLeader: boolean,
  now: number,
): FailoverRequest | undefined {
  if (begun === "resume") return undefined;
  const { node, byOperator } = detached;
  if (isLeader) return { kind: "resume", node: nodeId(node), byOperator };
  const isDue = begun === undefined && now - receivedAt >= LEADER_TIMEOUT_MS;
  return isDue ? { kind: "find", lost: undefined } : undefined;
}
