/** Moves a pooled client's reads to a node that has capacity. */

import type { NodeId } from "../../../../core/base/state.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";

type ReadBalancingContext = Pick<SessionCore, "ports" | "router" | "responses" | "transaction"> & {
  readonly segment: Segment;
};

/**
 * load_balance_policy = adaptive: changes the read node between transactions. A pipeline or block keeps
 * one node, so a change never costs a round trip. Returns whether the node has changed. The caller
 * must ensure that the client is idle and outside a transaction.
 */
export function balanceReads(session: ReadBalancingContext, isWaiting = false): boolean {
  const { ports, router, segment, transaction } = session;
  if (transaction.hasBegun || segment.isOpen) return false;
  const loads = ports.leases?.loads;
  if (loads === undefined) return false;
  const from = router.loadBalanceNode;
  const to = router.chooseReadNode(loads);
  if (to === undefined || to === from) return false;
  // In another queue the read would lose its position, and restart query_wait_timeout.
  if (isWaiting && loads.loadOf(to)?.isFull !== false) return false;
  router.switchReadNode(to);
  return true;
}

/**
 * Called once a second while a request waits for the primary's pool. It keeps its position in that
 * queue unless a standby with a free connection can help.
 */
export function retryOnStandby({
  ports,
  responses,
  router,
}: ReadBalancingContext): "reroute" | undefined {
  const { primaryLink, links } = responses;
  const isFree = (node: NodeId | undefined): node is NodeId =>
    node !== undefined &&
    node !== primaryLink.id &&
    links[node] !== undefined &&
    ports.leases?.wouldWait?.(node) === false;
  if (isFree(router.loadBalanceNode) && router.lookups.tryAvoidPrimary()) return "reroute";
  for (const { id, weight } of router.cluster.nodes)
    if (weight > 0 && isFree(id)) router.fence?.retry(id);
  return undefined;
}
