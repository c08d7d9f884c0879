/** Explains why load balancing left a read on the primary. */

import { type BackendNode, isLive } from "../../core/base/state.ts";
import { isLagging, mismatchOf, primaryOf, type Reader } from "./balance.ts";
import type { RouteReason } from "./routes.ts";
import type { RoutingView } from "./view.ts";

/** Why the session cannot read from this standby; undefined if it can. */
export function standbyProblem(
  node: BackendNode,
  reader: Reader,
  { cluster, rules }: RoutingView,
): string | undefined {
  if (node.status === "quarantine") return "is in quarantine";
  if (node.isForeign) return "does not replicate the primary";
  if (!isLive(node)) return node.isUnhealthy ? "fails its health checks" : "is down";
  if (node.noLoadBalance) return "is excluded from load balancing by cluster_source";
  if (node.isSuperseded) return "does not follow the current primary";
  if (node.isUnverified) return "is not known to replicate the primary";
  if (node.differingSetting !== undefined)
    return `differs from the primary in ${node.differingSetting}`;
  if (isLagging(cluster, rules, node.id))
    return Number.isFinite(node.delay) ? "exceeds the delay threshold" : "has an unknown delay";
  return reader.lostNodes.has(node.id) ? "has no connection for this session" : undefined;
}

/** Must not depend on the user or application name, since sessions share cached routes. */
export function primaryReadReason(reader: Reader, view: RoutingView): RouteReason {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  const { user, database, appName } = rules.redirects;
  const hasRedirects = user.length + database.length + appName.length > 0;
  let standbyWeight: number | undefined;
  for (const node of cluster.nodes)
    if (node.id !== primary && standbyProblem(node, reader, view) === undefined)
      standbyWeight = (standbyWeight ?? 0) + node.weight;
  if (standbyWeight === undefined) {
    const hadCandidate = cluster.nodes.some(
      ({ id, port, weight }) => id !== primary && port !== 0 && (weight > 0 || hasRedirects),
    );
    if (!hadCandidate) return "load_balanced";
    const standbys = cluster.nodes.filter((node) => node.id !== primary && isLive(node));
    return standbys.map(mismatchOf).find(Boolean) ?? "no_standby";
  }
  if (hasRedirects) return "load_balanced";
  // A primary with weight 0 was a fallback, which the session has kept.
  const isFallback = standbyWeight > 0 && cluster.nodes[primary]?.weight === 0;
  return isFallback ? "no_standby" : "load_balanced";
}

/** One phrase for each standby that gets none of the session's reads. */
export const unusedStandbys = (reader: Reader, view: RoutingView): readonly string[] =>
  view.cluster.nodes.flatMap((node) => {
    if (node.id === primaryOf(view.cluster) || node.port === 0) return [];
    const problem = standbyProblem(node, reader, view);
    if (problem !== undefined) return [`node ${node.id} ${problem}`];
    return node.weight === 0 ? [`node ${node.id} has weight 0`] : [];
  });
