/**
 * Faults of the servers, and how serious each is. `pgpool doctor` finds them by querying the servers.
 * The dashboard and the events take them from the results of the periodic checks.
 */

import {
  type BackendNode,
  type ClusterState,
  isLive,
  type NodeId,
  settledPrimaryOrMain,
} from "../../base/state.ts";
import { isAvailable } from "../health/readiness.ts";
import { pauseMessage } from "../replication/paused_replay.ts";

/** `name` is such as `node 1 (db1:5432)`. */
export type Fault =
  | { readonly kind: "no_writable_node" }
  | { readonly kind: "split_brain"; readonly names: readonly string[] }
  | { readonly kind: "detached"; readonly name: string; readonly byOperator: boolean }
  | { readonly kind: "check_failed" | "not_streaming"; readonly name: string }
  | { readonly kind: "foreign"; readonly name: string; readonly reason?: string }
  | {
      readonly kind: "replay_paused";
      readonly node: NodeId;
      readonly cause: string;
      readonly mayBePromoted: boolean;
    };

type Description = {
  readonly impact: "outage" | "data" | "failover" | "configuration" | "note";
  readonly message: string;
};

export function describeFault(fault: Fault): Description {
  switch (fault.kind) {
    case "no_writable_node":
      return { impact: "outage", message: "the running pgpool has no backend that accepts writes" };
    case "split_brain":
      return { impact: "data", message: `split brain: ${fault.names.join(" and ")} are primaries` };
    case "detached":
      return fault.byOperator
        ? { impact: "note", message: `${fault.name} was detached by an operator` }
        : { impact: "failover", message: `${fault.name} is detached in the running pgpool` };
    case "check_failed":
      return { impact: "outage", message: `${fault.name} failed its last check` };
    case "not_streaming":
      return {
        impact: "failover",
        message: `${fault.name} is a standby that is not streaming WAL`,
      };
    case "foreign": {
      const reason = fault.reason === undefined ? "" : `: ${fault.reason}`;
      return { impact: "data", message: `${fault.name} does not replicate the primary${reason}` };
    }
    case "replay_paused":
      return {
        impact: fault.mayBePromoted ? "failover" : "configuration",
        message: pauseMessage(fault.node, fault),
      };
  }
}

export const nodeName = ({ id, hostname, port }: BackendNode): string =>
  `node ${id} (${hostname}:${port})`;

/** The most serious fault of an attached node, according to its last checks. */
export function faultOf(
  cluster: ClusterState,
  node: BackendNode,
  mayBePromoted = true,
): Fault | undefined {
  if (!isLive(node)) return undefined;
  const name = nodeName(node);
  if (!isAvailable(node) || node.checkFault === "check_failed")
    return { kind: "check_failed", name };
  if (node.id === cluster.primary) return undefined;
  if (node.isForeign) return { kind: "foreign", name };
  const primary = cluster.nodes.find(({ id }) => id === cluster.primary);
  if (cluster.mode === "streaming_replication" && primary && areTwoPrimaries(primary, node))
    return { kind: "split_brain", names: [nodeName(primary), name] };
  if (node.checkFault === "not_streaming") return { kind: "not_streaming", name };
  if (node.replayPause === undefined) return undefined;
  return { kind: "replay_paused", node: node.id, cause: node.replayPause, mayBePromoted };
}

/** A reader endpoint may lead to the primary itself. */
const areTwoPrimaries = (a: BackendNode, b: BackendNode): boolean =>
  a.serverRole === "primary" && b.serverRole === "primary" && a.identity?.id !== b.identity?.id;

export function hasWritableNode(cluster: ClusterState): boolean {
  const { nodes, mode, primary } = cluster;
  const writer = nodes.find(({ id }) => id === settledPrimaryOrMain(cluster));
  if (writer === undefined || !isAvailable(writer)) return false;
  if (mode !== "streaming_replication" || primary !== undefined) return true;
  // Without sr_check_user no role is known, and the main node is assumed to be the primary.
  return writer.serverRole !== "standby" && nodes.every(({ status }) => status !== "down");
}
