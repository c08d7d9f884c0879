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
  | { readonly kind: "no_writable_node"; readonly hasStandaloneServers?: boolean }
  | { readonly kind: "no_quorum" }
  | { readonly kind: "not_promoted"; readonly reason: string }
  | { readonly kind: "not_monitored"; readonly names: readonly string[] }
  | { readonly kind: "split_brain"; readonly names: readonly string[] }
  | { readonly kind: "detached"; readonly name: string; readonly byOperator: boolean }
  | { readonly kind: "not_streaming"; readonly name: string }
  | {
      readonly kind: "check_failed" | "foreign";
      readonly name: string;
      readonly reason?: string | undefined;
    }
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
      return {
        impact: "outage",
        message: fault.hasStandaloneServers
          ? "writes fail, except in databases on standalone servers"
          : "the running pgpool has no backend that accepts writes",
      };
    case "no_quorum":
      return { impact: "failover", message: "the watchdog cluster has no quorum" };
    case "not_promoted":
      return { impact: "outage", message: `no standby is promoted: ${fault.reason}` };
    case "not_monitored":
      return {
        impact: "note",
        message: `standalone servers are not monitored: ${fault.names.join(", ")}`,
      };
    case "split_brain":
      return { impact: "data", message: `split brain: ${fault.names.join(" and ")} are primaries` };
    case "detached":
      return fault.byOperator
        ? { impact: "note", message: `${fault.name} was detached by an operator` }
        : { impact: "failover", message: `${fault.name} is detached in the running pgpool` };
    case "check_failed":
      return { impact: "outage", message: `${fault.name} failed its last check${suffixOf(fault)}` };
    case "not_streaming":
      return {
        impact: "failover",
        message: `${fault.name} is a standby that is not streaming WAL`,
      };
    case "foreign":
      return {
        impact: "data",
        message: `${fault.name} does not replicate the primary${suffixOf(fault)}`,
      };
    case "replay_paused":
      return {
        impact: fault.mayBePromoted ? "failover" : "configuration",
        message: pauseMessage(fault.node, fault),
      };
  }
}

const suffixOf = ({ reason }: { readonly reason?: string | undefined }): string =>
  reason === undefined ? "" : `: ${reason}`;

export const nodeName = ({ id, hostname, port }: BackendNode): string =>
  `node ${id} (${hostname}:${port})`;

/** The most serious fault of a node, according to its last checks. */
export function faultOf(
  cluster: ClusterState,
  node: BackendNode,
  mayBePromoted = true,
): Fault | undefined {
  const name = nodeName(node);
  const primary = cluster.nodes.find(({ id }) => id === cluster.primary);
  const splitBrain: Fault | undefined = primary && {
    kind: "split_brain",
    names: [nodeName(primary), name],
  };
  if (!isLive(node)) return node.checkFault === "second_primary" ? splitBrain : undefined;
  if (node.checkFault === "check_failed")
    return { kind: "check_failed", name, reason: node.checkError };
  if (!isAvailable(node)) return { kind: "check_failed", name };
  if (node.id === cluster.primary) return undefined;
  if (node.isForeign) return { kind: "foreign", name };
  if (cluster.mode === "streaming_replication" && primary && areTwoPrimaries(primary, node))
    return splitBrain;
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
