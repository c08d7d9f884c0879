/** load_balance_policy = adaptive: chooses a read node by weight among those that have capacity. */

import type { BackendNode, ClusterState, NodeId } from "../../core/base/state.ts";
import { isLagging, mayRead, type Reader } from "./balance.ts";
import type { RoutingRules } from "./rules.ts";

export type PoolLoad = {
  /** Connections in use, plus waiting clients. */
  readonly demand: number;
  /** Whether a new request would wait for another client's connection. */
  readonly isFull: boolean;
};

export interface PoolLoads {
  /** Undefined if the client cannot get a connection to this node. */
  loadOf(node: NodeId): PoolLoad | undefined;
}

/**
 * Requests accumulate on a slow server. It is skipped while its demand, relative to weight, exceeds
 * the lowest by this factor and margin. Smaller differences are noise, and must not skew the weights.
 */
const DEMAND_FACTOR = 2;
const DEMAND_MARGIN = 4;

/**
 * `draw` is in [0, 1). Returns undefined if no node with a positive weight is usable. Runs for every
 * request, so it allocates nothing.
 */
export function chooseAdaptively(
  reader: Reader,
  cluster: ClusterState,
  rules: RoutingRules,
  loads: PoolLoads,
  draw: number,
): NodeId | undefined {
  let areAllFull = true;
  let lowest = Number.POSITIVE_INFINITY;
  for (const node of cluster.nodes) {
    const load = isCandidate(reader, cluster, rules, node) ? loads.loadOf(node.id) : undefined;
    if (load === undefined || (load.isFull && !areAllFull)) continue;
    if (areAllFull && !load.isFull) lowest = Number.POSITIVE_INFINITY;
    areAllFull = load.isFull;
    lowest = Math.min(lowest, load.demand / node.weight);
  }
  let chosen: NodeId | undefined;
  let total = 0;
  let rest = draw;
  for (const node of cluster.nodes) {
    const load = isCandidate(reader, cluster, rules, node) ? loads.loadOf(node.id) : undefined;
    if (load === undefined || load.isFull !== areAllFull) continue;
    if (load.demand > DEMAND_FACTOR * lowest * node.weight + DEMAND_MARGIN) continue;
    // Weighted reservoir sampling. Rescaling keeps the draw uniform for the next node.
    total += node.weight;
    const share = node.weight / total;
    if (rest < share) chosen = node.id;
    rest = rest < share ? rest / share : (rest - share) / (1 - share);
  }
  return chosen;
}

const isCandidate = (
  reader: Reader,
  cluster: ClusterState,
  rules: RoutingRules,
  node: BackendNode,
): boolean => node.weight > 0 && mayRead(reader, node) && !isLagging(cluster, rules, node.id);
