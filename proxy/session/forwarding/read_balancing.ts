/**
 * load_balance_policy = adaptive: changes a pooled client's read node between transactions. A
 * pipeline or transaction block keeps one node, so a change never costs a round trip.
 */
import type { SessionContext } from "./context.ts";
import type { RouteLearner } from "./fast_path/route_learner.ts";

interface BalancedSession extends SessionContext {
  readonly inTransaction: boolean;
}

/** Returns whether the node has changed. The caller must ensure that no response is pending. */
export function balanceReads(
  session: BalancedSession,
  learner: RouteLearner,
  isWaiting = false,
): boolean {
  const { ports, router, segment, transaction } = session;
  if (session.inTransaction || transaction.hasBegun || segment.isOpen) return false;
  const loads = ports.leases?.loads;
  if (loads === undefined) return false;
  const from = router.loadBalanceNode;
  const to = router.chooseReadNode(loads);
  if (to === undefined || to === from) return false;
  // In another queue the read would lose its position, and restart query_wait_timeout.
  if (isWaiting && loads.loadOf(to)?.isFull !== false) return false;
  router.switchReadNode(to);
  if (from !== undefined) learner.switchReadNode(from, to);
  return true;
}
