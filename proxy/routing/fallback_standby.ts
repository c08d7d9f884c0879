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
  if (freshness === undefined) return undefined;
  const preferred = redirectOf(session, cluster, rules)?.node;
  if (preferred === first) return undefined;
  const { nodes } = cluster;
  for (let step = 1; step < nodes.length; step++) {
    const node = nodes[(first + step) % nodes.length];
    if (node === undefined || node.id === preferred || !isReader(node, session, cluster)) continue;
    if (isLagging(cluster, rules, node.id)) continue;
    const visibility = freshness.of(analysis, node.id);
    if (visibility === "fresh") return rules.routes.one(node.id, "other_standby");
    if (typeof visibility === "object")
      return { kind: "lookup", lookups: [], freshness: visibility };
  }
  return undefined;
}

const isReader = (node: BackendNode, session: RoutingSession, cluster: ClusterState): boolean =>
  node.id !== primaryOf(cluster) && node.weight > 0 && isUsable(session, node);
