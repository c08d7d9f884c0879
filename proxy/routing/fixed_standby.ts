/**
 * Routes the statements of a read-only block that cannot leave its standby, because its snapshot or
 * an unfinished portal is there. A query that needs the primary runs there in a short copy of the
 * block, if that gives the same result. Anything else that needs the primary is rejected.
 */

import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { RouteReason } from "../../core/reports/view/route_reasons.ts";
import { stateFlag } from "../../core/sql/analysis/session_state_flags.ts";
import type { SnapshotTarget } from "../../core/sql/analysis/snapshot_target.ts";
import { snapshotTarget } from "../../core/sql/analysis/snapshot_target.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/statement_analysis.ts";
import { errorResponse } from "../../core/wire/backend.ts";
import { primaryOf } from "./balance.ts";
import { isSetTransaction } from "./local_settings.ts";
import { routeByCatalog } from "./reads.ts";
import type { Route } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import { selectsOnlyJit } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

/** The standby that has the block until further notice, if any. */
export function fixedStandbyOf(
  { block: { node, isMovable } }: RoutingSession,
  cluster: ClusterState,
): NodeId | undefined {
  return isMovable || node === primaryOf(cluster) ? undefined : node;
}

export const needsPrimaryError = errorResponse({
  severity: "ERROR",
  code: "0A000",
  message: "statement needs the primary, but its transaction is on a standby",
  detail: "The read-only transaction has its snapshot or an unfinished result set there.",
  hint: "Run the statement outside the transaction or as its first one, or begin the transaction without READ ONLY.",
});
const rejected: Route = { kind: "lookup", lookups: [], rejection: needsPrimaryError };

/** Their effect on the primary would end with the statement instead of the block. */
const transactionScoped = /^pg_(?:notify$|(?:try_)?advisory_xact_)/;

export function routeOnFixedStandby(
  analysis: StatementAnalysis,
  sql: string,
  node: NodeId,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { routes } = view.rules;
  // asyncpg turns it off for a type lookup, and restores it.
  if (selectsOnlyJit(analysis)) return routes.one(node, "one_snapshot");
  const target = targetOf(analysis, session);
  if (target === "neither") return rejected;
  if (target === "primary") return outsideBlock(analysis, "primary_only", session, view);
  const isRead = analysis.destination === "either" && analysis.statement.kind !== "show";
  if (session.isolation !== "read_committed" || !isRead || analysis.settingChanges.length > 0)
    return routes.one(node, "one_snapshot");
  // At READ COMMITTED, each read must still find its tables and the latest commits.
  const forced = routeByCatalog(analysis, sql, session, view);
  if (forced?.kind === "lookup") return forced;
  const why = forced?.kind === "nodes" ? forced.why : undefined;
  if (why !== undefined && why !== "system_catalog" && why !== "transaction_time")
    return outsideBlock(analysis, why, session, view);
  // Without the statement, the fence does not prefer the primary for being faster.
  const visibility = view.freshness?.of(undefined, node) ?? "fresh";
  if (typeof visibility === "object") return { kind: "lookup", lookups: [], freshness: visibility };
  if (why === "transaction_time")
    return visibility === "fresh" ? routes.one(node, "one_snapshot") : rejected;
  return visibility === "fresh"
    ? routes.one(node, "load_balanced")
    : outsideBlock(analysis, "not_replayed", session, view);
}

function outsideBlock(
  { calledFunctions, readTables, userFunctions }: StatementAnalysis,
  why: RouteReason,
  session: RoutingSession,
  { cluster, rules }: RoutingView,
): Route {
  const usesSettings = session.hasLocalSettings && readTables.length + userFunctions.length > 0;
  const needsSettings = usesSettings && session.block.hasLog !== true;
  const needsBlock = calledFunctions.some(({ name }) => transactionScoped.test(name));
  return needsSettings || needsBlock ? rejected : rules.routes.one(primaryOf(cluster), why);
}

function targetOf(analysis: StatementAnalysis, { statements }: RoutingSession): SnapshotTarget {
  const { statement, executes, reason, settingChanges, stateFlags } = analysis;
  // Only the standby would keep these after the block.
  const holdsCursor = (stateFlags.acquires & stateFlag.heldCursors) !== 0;
  const changesSession =
    holdsCursor || statement.kind === "discard" || settingChanges.some(({ isLocal }) => !isLocal);
  if ((changesSession && !isSetTransaction(analysis)) || reason === "notification")
    return "neither";
  const executed = statement.kind === "execute" ? statement.name : executes?.name;
  let target: SnapshotTarget = "standby";
  if (executed !== undefined) target = statements.infoOf(executed)?.snapshotPlace ?? "standby";
  else if (statement.kind === "select") target = snapshotTarget(analysis);
  return target === "primary" && analysis.multiStatement ? "neither" : target;
}
