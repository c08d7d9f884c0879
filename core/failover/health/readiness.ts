/** Liveness and readiness probes for load balancers and orchestrators. */

import {
  type BackendNode,
  type ClusterState,
  isLive,
  settledPrimaryOrMain,
} from "../../base/state.ts";

/**
 * `live`: the process responds. `ready`: it accepts clients. `write` and `read`: it also has a
 * server for writes or reads.
 */
export const healthProbes = ["live", "ready", "write", "read"] as const;
export type HealthProbe = (typeof healthProbes)[number];

export type ServingState = {
  readonly phase: "starting" | "serving" | "stopping";
  /** Undefined before the first snapshot. */
  readonly cluster: ClusterState | undefined;
};

/** Whether the node is attached and not known to be failing. Some nodes are never detached. */
export const isAvailable = (node: BackendNode): boolean =>
  isLive(node) && !node.isUnhealthy && !node.isUnreachable;

/** Returns undefined if the probe passes. */
export function unhealthyReason(probe: HealthProbe, serving: ServingState): string | undefined {
  const { phase, cluster } = serving;
  if (probe === "live") return undefined;
  if (phase !== "serving" || cluster === undefined) {
    return phase === "stopping" ? "pgpool is stopping" : "pgpool is starting";
  }
  const available = cluster.nodes.filter(isAvailable);
  if (probe === "write" && !available.some(({ id }) => id === settledPrimaryOrMain(cluster))) {
    return "no server takes writes";
  }
  if (probe === "read" && available.length === 0) return "no server is up";
  return undefined;
}
