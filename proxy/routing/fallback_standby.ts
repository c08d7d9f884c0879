/** With `read_consistency`: finds another standby for a read when the load-balance node lacks changes. */

import type { BackendNode, ClusterState, NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isLagging, isUsable, primaryOf, redirectOf } from "./balance.ts";
import type { Route } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

/** Call this when `Freshness.of` has returned "stale" for the node `first`. */
export function routeToFallback(
  analysis: StatementAnalysis,
  first: NodeId,
  session: RoutingSession,
  { cluster, rules, freshness }: RoutingView,
): Route | undefined {
  // The transaction has begun only on the primary and the load-balance node.
  const isPinned = session.status !== "I" && !rules.statementLevel;
  if (freshness === undefined || isPinned) return undefined;
  const preferred = redirectOf(session, cluster, rules)?.node;
  if (preferred === first) return undefined;
  const { nodes } = cluster;
  for (let step = 1; step < nodes.length; step++) {
    const node = nodes[(first + step) % nodes.length];
    if (node === undefined || node.id === preferred || !isReader(node, session, cluster)) continue;
    if (session.nodesWithoutSettings.has(node.id) || isLagging(cluster, rules, node.id)) continue;
    const visibility = freshness.of(analysis, node.id);
    if (visibility === "fresh") return rules.routes.one(node.id, "other_standby");
    if (typeof visibility === "object")
      return { kind: "lookup", lookups: [], freshness: visibility };
  }
  return undefined;
}

/**
 * The nodes that get settings outside of a transaction, so that any standby can run the session's reads.
 */
export function nodesWithSettings(
  primary: NodeId,
  reader: NodeId,
  session: RoutingSession,
  cluster: ClusterState,
): readonly NodeId[] {
  return cluster.nodes
    .filter((node) => node.id === primary || node.id === reader || isReader(node, session, cluster))
    .map(({ id }) => id);
}

const isReader = (node: BackendNode, session: RoutingSession, cluster: ClusterState): boolean =>
  node.id !== primaryOf(cluster) && node.weight > 0 && isUsable(session, node);
