/** Health checks for load balancers and orchestrators: whether pgpool can serve clients, and which ones. */

import { type ClusterState, isLive, settledPrimaryOrMain } from "../base/state.ts";

/**
 * `live`: the process answers. `ready`: it accepts clients. `write` and `read`: it also has a server for
 * writes or for reads.
 */
export const healthQuestions = ["live", "ready", "write", "read"] as const;
export type HealthQuestion = (typeof healthQuestions)[number];

export type Serving = {
  readonly phase: "starting" | "serving" | "stopping";
  /** Undefined before the first snapshot. */
  readonly cluster: ClusterState | undefined;
};

/** The reason why the answer is no; undefined when it is yes. */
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
