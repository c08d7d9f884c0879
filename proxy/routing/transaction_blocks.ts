/** Decides which transaction blocks may use a standby, and routes the statements that control one. */

import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/statement_analysis.ts";
import { isPlainEnd } from "../../core/sql/analysis/transaction_end.ts";
import type { BeginModes } from "../transaction/client_transaction.ts";
import { isLagging, primaryOf } from "./balance.ts";
import { exemptsLocalSettings, isReplayable, onlySetsLocally } from "./local_settings.ts";
import type { Route } from "./routes.ts";
import type { RoutingRules } from "./rules.ts";
import { readingNode } from "./session_nodes.ts";
import type { RoutingSession } from "./session_routing.ts";
import { hasOneSnapshot, isolationLookup } from "./snapshot_routing.ts";
import type { RoutingView } from "./view.ts";

/** load_balance_transactions = read_only: the locks of such a block must work as on a single server. */
export const isInReadWriteBlock = (session: RoutingSession, rules: RoutingRules): boolean =>
  session.status !== "I" &&
  !rules.balancesAllBlocks &&
  !session.readOnlyTransaction &&
  !session.block.isLazy;

/** Whether the first read of a block that begins with these modes may go to a standby. */
export function mayBeginOnStandby(
  modes: BeginModes,
  session: RoutingSession,
  cluster: ClusterState,
  rules: RoutingRules,
): boolean {
  if (!rules.loadBalance || cluster.mode === "raw" || cluster.nodes.length === 1) return false;
  if (session.setOnPrimary === "session") return false;
  if (modes.isolation === "repeatable read" || modes.isolation === "serializable") return false;
  if (!rules.balancesAllBlocks && !session.beginsReadOnly(modes)) return false;
  return rules.statementLevel || session.loadBalanceNode !== primaryOf(cluster);
}

/** Only the isolation level shows whether a block stays movable after set_config(). */
export function lookupForEviction(
  analysis: StatementAnalysis,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  if (session.isolation !== "unknown" || session.failed || analysis.statement.kind !== "select")
    return undefined;
  return view.mayBeEvicted && onlySetsLocally(analysis)
    ? { kind: "lookup", lookups: isolationLookup }
    : undefined;
}

/** Routes the end of a movable block, and what it can replay. Undefined for other statements. */
export function routeInMovableBlock(
  analysis: StatementAnalysis,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  const { cluster, rules } = view;
  const { node } = session.block;
  const reason = analysis.statement.kind === "select" ? "session_setting" : analysis.reason;
  if (isPlainEnd(analysis)) return rules.routes.one(node ?? primaryOf(cluster), reason);
  // Otherwise the setting keeps the block on the primary, at any level.
  const isWorthLookup =
    (node ?? primaryOf(cluster)) !== primaryOf(cluster) || exemptsLocalSettings(session, rules);
  if (session.isolation === "unknown" && isWorthLookup && onlySetsLocally(analysis))
    return { kind: "lookup", lookups: isolationLookup };
  if (!isReplayable(analysis, session)) return undefined;
  return rules.routes.one(node ?? expectedNode(session, view), reason);
}

/** The node on which the block's next read would probably run. */
export function expectedNode(session: RoutingSession, view: RoutingView): NodeId {
  const { cluster, rules } = view;
  const mayUseStandby =
    rules.loadBalance &&
    exemptsLocalSettings(session, rules) &&
    !hasOneSnapshot(session) &&
    session.setOnPrimary === "nothing" &&
    !(session.writing || session.failed || session.isRetrying);
  const node = mayUseStandby ? readingNode(session, view) : undefined;
  return node === undefined || isLagging(cluster, rules, node) ? primaryOf(cluster) : node;
}
