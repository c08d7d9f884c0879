/**
 * Logic for an observer: a pgpool in smart shutdown that has left the cluster but still has
 * clients. It syncs backend status from the leader, but neither votes nor counts toward the quorum.
 */

import type { ClusterState } from "../../core/base/state.ts";
import type { FailoverRequest } from "../../core/cluster/failover_request.ts";
import type { BackendStatus, Beacon } from "../protocol/bodies.ts";
import { adoptionOf } from "./requests.ts";

/** Resolves once the status is applied locally. Never rejects. */
export type Adopt = (status: BackendStatus) => Promise<void>;

/** The last beacon of a node, and when it came, in milliseconds. */
export type HeardBeacon = { readonly beacon: Beacon; readonly at: number };

/** Nodes respond every second. */
export const SILENT_MS = 3000;

/**
 * Whether to accept this leader's status. A partitioned leader keeps a stale status for a while, so
 * prefer the one with a quorum, then the most recently elected.
 */
export function isFollowed(leader: HeardBeacon, all: Iterable<HeardBeacon>, now: number): boolean {
  const hasQuorum = ({ beacon }: HeardBeacon) => Number(beacon.quorumStatus >= 0);
  const electedAt = ({ beacon, at }: HeardBeacon) => at - beacon.stateAge * 1000;
  const isBetter = (other: HeardBeacon) =>
    (hasQuorum(other) - hasQuorum(leader) || electedAt(other) - electedAt(leader)) > 0;
  return ![...all].some(
    (other) => other.beacon.state === "LEADER" && now - other.at < SILENT_MS && isBetter(other),
  );
}

/** No health check would put a node in quarantine again, so only the primary leaves it. */
export function observedAdoptionOf(state: ClusterState, told: BackendStatus): FailoverRequest {
  const adoption = adoptionOf(state, told);
  const statuses = [...adoption.statuses].filter(
    ([id, status]) =>
      status !== "waiting" || id === adoption.primary || state.nodes[id]?.status !== "quarantine",
  );
  return { ...adoption, statuses: new Map(statuses) };
}
