/** The cluster as seen by a client of a pool with `target=standby`, which uses one standby only. */
import { type ClusterState, isLive, type NodeId } from "../../base/state.ts";

/** Whether the node is a read-only server. It may be down. */
export function isHotStandby({ mode, nodes, primary }: ClusterState, id: NodeId): boolean {
  if (mode !== "streaming_replication" || id === primary) return false;
  const role = nodes[id]?.serverRole;
  return role === "standby" || (role === "unknown" && primary !== undefined);
}

/** Routes are cached by the identity of the state. */
const views = new WeakMap<ClusterState, ClusterState[]>();

/**
 * A raw-mode cluster in which all other nodes are down, so that no routing or failover rule can
 * select one. Returns `state` itself if `standby` is undefined.
 */
export function standbyView(state: ClusterState, standby: NodeId | undefined): ClusterState {
  if (standby === undefined) return state;
  let byNode = views.get(state);
  if (byNode === undefined) {
    byNode = [];
    views.set(state, byNode);
  }
  byNode[standby] ??= {
    version: state.version,
    mode: "raw",
    primary: undefined,
    isStandbyView: true,
    nodes: state.nodes.map((node) => {
      const isTarget = node.id === standby && isHotStandby(state, standby);
      return isTarget || !isLive(node) ? node : { ...node, status: "down" };
    }),
  };
  return byNode[standby];
}
