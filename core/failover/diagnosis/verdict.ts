/** The overall verdict: the exit code of `pgpool doctor`, and the header of the dashboard. */

import { type BackendNode, type ClusterState, isLive, type NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";
import { standaloneServersOf } from "../servers/standalone.ts";
import { diagnose, type Impact, sortBySeverity } from "./diagnosis.ts";
import { describeFault, type Fault, faultOf, hasWritableNode, nodeName } from "./faults.ts";

export const verdicts = ["ok", "warning", "critical"] as const;
export type Verdict = (typeof verdicts)[number];

export function verdictOf(findings: readonly { readonly impact: Impact }[]): Verdict {
  if (findings.some(({ impact }) => impact === "outage" || impact === "data")) return "critical";
  return findings.some(({ impact }) => impact === "failover") ? "warning" : "ok";
}

export type ClusterFinding = {
  readonly kind: Fault["kind"] | "configuration";
  readonly node: NodeId | undefined;
  readonly impact: Impact;
  readonly message: string;
};

/** What a running pgpool knows without querying a server, most severe first. */
export function clusterFindings(
  cluster: ClusterState,
  config: Config,
  isDetachedByOperator: (node: BackendNode) => boolean,
  hasQuorum = true,
): readonly ClusterFinding[] {
  const findings: ClusterFinding[] = [];
  const add = (fault: Fault | undefined, node?: NodeId) => {
    if (fault !== undefined) findings.push({ kind: fault.kind, node, ...describeFault(fault) });
  };
  const names = standaloneServersOf(config);
  if (!hasWritableNode(cluster))
    add({ kind: "no_writable_node", hasStandaloneServers: names.length > 0 });
  if (cluster.promotionWaitReason !== undefined)
    add({ kind: "not_promoted", reason: cluster.promotionWaitReason });
  if (!hasQuorum) add({ kind: "no_quorum" });
  if (names.length > 0) add({ kind: "not_monitored", names });
  for (const node of cluster.nodes) {
    const { id, status } = node;
    add(faultOf(cluster, node, config.backends[id]?.failover_priority !== 0), id);
    if (!isLive(node) && status !== "unused")
      add({ kind: "detached", name: nodeName(node), byOperator: isDetachedByOperator(node) }, id);
  }
  for (const { impact, message } of diagnose(config, [])) {
    if (verdictOf([{ impact }]) !== "ok")
      findings.push({ kind: "configuration", node: undefined, impact, message });
  }
  return sortBySeverity(findings);
}
