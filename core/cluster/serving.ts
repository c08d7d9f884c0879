/** Liveness and readiness probes for load balancers and orchestrators. */

import { type ClusterState, isLive, settledPrimaryOrMain } from "../base/state.ts";

/**
 * `live`: the process responds. `ready`: it accepts clients. `write` and `read`: it also has a
 * server for writes or reads.
 */
export const healthQuestions = ["live", "ready", "write", "read"] as const;
export type HealthQuestion = (typeof healthQuestions)[number];

export type Serving = {
  readonly phase: "starting" | "serving" | "stopping";
  /** Undefined before the first snapshot. */
  readonly cluster: ClusterState | undefined;
};

/** Returns undefined if the probe passes. */
export function complaint(question: HealthQuestion, serving: Serving): string | undefined {
  const { phase, cluster } = serving;
  if (question === "live") return undefined;
  if (phase !== "serving" || cluster === undefined) {
    return phase === "stopping" ? "pgpool is stopping" : "pgpool is starting";
  }
  if (question === "write" && settledPrimaryOrMain(cluster) === undefined) {
    return "no server takes writes";
  }
  if (question === "read" && !cluster.nodes.some(isLive)) return "no server is up";
  return undefined;
}
