/**
 * The decisions of an observer: a pgpool in a smart stop, which has left the cluster and still has clients. It takes over
 * the leader's status of the backends, but has no vote and does not count for the quorum.
 */

import type { ClusterState } from "../../core/base/state.ts";
import type { FailoverRequest } from "../../core/cluster/failover_request.ts";
import type { BackendStatus, Beacon } from "../protocol/bodies.ts";
import { adoptionOf } from "./requests.ts";

/** Resolves when that status is in force in this pgpool. Never rejects. */
export type Adopt = (status: BackendStatus) => Promise<void>;

/** The last beacon of a node, and when it came, in milliseconds. */
export type HeardBeacon = { readonly beacon: Beacon; readonly at: number };

/** A node answers each second. */
export const SILENT_MS = 3000;

/**
 * Whether the status of this leader counts. One that is cut off from the other nodes leads on for a while with an old
 * status, so a quorum decides between two, and then the later election.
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
