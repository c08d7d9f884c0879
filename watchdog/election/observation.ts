/**
 * Logic for an observer: a pgpool in smart shutdown that has left the cluster but still has
 * clients. It syncs backend status from the leader, but neither votes nor counts toward the quorum.
 */

import type { ClusterState } from "../../core/base/state.ts";
import type { FailoverRequest } from "../../core/failover/transitions/failover_request.ts";
import type { BackendStatus, Beacon } from "../protocol/bodies.ts";
import { syncRequestOf } from "./requests.ts";

/** Resolves once the status is applied locally. Never rejects. */
export type ApplyStatus = (status: BackendStatus) => Promise<void>;

/** The last beacon of a node, and when it came, in milliseconds. */
export type ReceivedBeacon = { readonly beacon: Beacon; readonly at: number };

/** Nodes respond every second. */
export const BEACON_TIMEOUT_MS = 3000;

/**
 * Whether to accept this leader's status. A partitioned leader keeps a stale status for a while, so
 * prefer the one with a quorum, then the most recently elected.
 */
export function isPreferredLeader(
  leader: ReceivedBeacon,
  all: Iterable<ReceivedBeacon>,
  now: number,
): boolean {
  const hasQuorum = ({ beacon }: ReceivedBeacon) => Number(beacon.quorumStatus >= 0);
  const electedAt = ({ beacon, at }: ReceivedBeacon) => at - beacon.stateAge * 1000;
  const isBetter = (other: ReceivedBeacon) =>
    (hasQuorum(other) - hasQuorum(leader) || electedAt(other) - electedAt(leader)) > 0;
  return ![...all].some(
    (other) =>
      other.beacon.state === "LEADER" && now - other.at < BEACON_TIMEOUT_MS && isBetter(other),
  );
}

/** No health check would put a node in quarantine again, so only the primary leaves it. */
export function observerSyncRequest(state: ClusterState, reported: BackendStatus): FailoverRequest {
  const request = syncRequestOf(state, reported);
  const statuses = [...request.statuses].filter(
    ([id, status]) =>
      status !== "waiting" || id === request.primary || state.nodes[id]?.status !== "quarantine",
  );
  return { ...request, statuses: new Map(statuses) };
}
