/** Liveness and readiness probes for load balancers and orchestrators. */

import { type ClusterState, isLive, settledPrimaryOrMain } from "../base/state.ts";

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

/** Returns undefined if the probe passes. */
export function unhealthyReason(probe: HealthProbe, serving: ServingState): string | undefined {
  const { phase, cluster } = serving;
  if (probe === "live") return undefined;
  if (phase !== "serving" || cluster === undefined) {
    return phase === "stopping" ? "pgpool is stopping" : "pgpool is starting";
  }
  if (probe === "write" && settledPrimaryOrMain(cluster) === undefined) {
    return "no server takes writes";
  }
  if (probe === "read" && !cluster.nodes.some(isLive)) return "no server is up";
  return undefined;
}
