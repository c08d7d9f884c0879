/** Hides unhealthy standbys, foreign servers and former primaries from sessions, even if they are attached. */
import {
  type BackendNode,
  type ClusterState,
  isLive,
  primaryOrMain,
  replicates,
} from "../../base/state.ts";

/** The write node and native replicas stay, because only a failover may change where writes go. */
export function healthyView(state: ClusterState): ClusterState {
  if (state.mode === "raw" || replicates(state)) return state;
  // Without a primary, writes go to the main node, which must not be a former primary.
  const lacksPrimary = state.mode === "streaming_replication" && state.primary === undefined;
  const view = hide(state, ({ id, isForeign, isSuperseded = false }) =>
    isForeign ? id !== state.primary : lacksPrimary && isSuperseded,
  );
  const primary = primaryOrMain(view);
  return hide(view, (node) => node.isUnhealthy === true && node.id !== primary);
}

function hide(state: ClusterState, matches: (node: BackendNode) => boolean): ClusterState {
  const isHidden = (node: BackendNode) => isLive(node) && matches(node);
  if (!state.nodes.some(isHidden)) return state;
  const nodes = state.nodes.map(
    (node): BackendNode => (isHidden(node) ? { ...node, status: "down", isRetired: false } : node),
  );
  return { ...state, nodes };
}
