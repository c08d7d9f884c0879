/** Selects a session's load-balance node under server-side replication. */

import type { NodeId } from "../../core/base/state.ts";
import { chooseLoadBalanceNode, isUsable, primaryOf } from "./balance.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

/** The session's load-balance node. It is chosen now if there is none, or if it is down. */
export function readingNode(session: RoutingSession, view: RoutingView): NodeId {
  const { cluster } = view;
  const currentId = session.loadBalanceNode;
  const node = currentId === undefined ? undefined : cluster.nodes[currentId];
  if (node !== undefined && (isUsable(session, node) || node.id === primaryOf(cluster))) {
    return node.id;
  }
  return reselectReadNode(session, view);
}

export function reselectReadNode(session: RoutingSession, view: RoutingView): NodeId {
  const chosen = chooseLoadBalanceNode(session, view.cluster, view.rules, view.random);
  session.loadBalanceNode = chosen;
  session.selectionCount++;

  return chosen;
}
