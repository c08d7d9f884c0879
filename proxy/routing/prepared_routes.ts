/** Routes SQL-level EXECUTE and DEALLOCATE under server-side replication. */

import { isLive, type NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isLagging, primaryOf } from "./balance.ts";
import { executedFunctionLookups, functionEffects } from "./executed_functions.ts";
import { callsWriter } from "./functions.ts";
import type { PreparedInfo } from "./prepared_statements.ts";
import {
  decideRead,
  functionLookupRoute,
  mayHoldLock,
  recentWriteReason,
  routeByCatalog,
  wroteTable,
} from "./reads.ts";
import type { Route } from "./routes.ts";
import type { RoutingSession } from "./session_routing.ts";
import { hasOneSnapshot, snapshotLookups } from "./snapshot_routing.ts";
import { isInReadWriteBlock } from "./transaction_blocks.ts";
import { needsPrimaryTime } from "./transaction_time.ts";
import type { RoutingView } from "./view.ts";

/** EXECUTE and DEALLOCATE go to the node where the statement was prepared. */
export function decidePrepared(
  analysis: StatementAnalysis,
  statement: Extract<StatementAnalysis["statement"], { kind: "execute" | "deallocate" }>,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { catalog, cluster, rules } = view;
  const primary = primaryOf(cluster);
  const { name } = statement;
  if (name === undefined)
    return rules.routes.one(
      primary,
      analysis.multiStatement ? "multi_statement" : "session_setting",
    );
  const prepared = session.statements.infoOf(name);
  if (prepared === undefined) {
    return rules.routes.one(primary, "unknown_statement");
  }
  const rerouted =
    statement.kind === "execute" ? reroute(analysis, prepared, session, view) : undefined;
  if (rerouted?.kind === "lookup") return rerouted;
  const { nodes } = rerouted?.kind === "nodes" && rerouted.main !== primary ? rerouted : prepared;
  const first = nodes[0] ?? primary;
  const isOnPrimary = nodes.includes(primary);
  const executes = statement.kind === "execute";
  const isRead = prepared.reads && executes;
  // Any statement may follow DEALLOCATE, and only on a single node can we tell how many have run.
  const requiresPrimary = executes ? prepared.usesNames : analysis.multiStatement;
  const reader =
    isRead && !isInReadWriteBlock(session, rules)
      ? nodes.find((node) => node !== primary)
      : undefined;
  const functionLookups = reader === undefined ? undefined : functionLookupRoute(analysis, view);
  if (functionLookups !== undefined) return functionLookups;
  const visibility = reader === undefined ? undefined : view.freshness?.of(undefined, reader);
  if (typeof visibility === "object") return { kind: "lookup", lookups: [], freshness: visibility };
  const moves =
    visibility === "stale" ||
    ((!isOnPrimary || isRead) && mustMove(analysis, nodes, prepared, session, view));
  // The schema or the configured lists may have changed since PREPARE.
  const { readAnalysis, sql = "" } = prepared;
  const stays = reader !== undefined && !requiresPrimary && !moves;
  const forcedRoute =
    stays && readAnalysis ? routeByCatalog(readAnalysis, sql, session, view) : undefined;
  if (forcedRoute?.kind === "lookup") return forcedRoute;
  if (requiresPrimary || moves || forcedRoute !== undefined) {
    const route = rules.routes.one(primary, isOnPrimary ? "prepared_statement" : "prepared_again");
    return isOnPrimary ? route : { ...route, reprepare: { name, sql: prepared.sql } };
  }
  const readsOnStandby = isRead && (!isOnPrimary || nodes.length > 1);
  const lookups = readsOnStandby
    ? [...snapshotLookups(session), ...executedFunctionLookups(session, catalog)]
    : [];
  if (lookups.length > 0) return { kind: "lookup", lookups };
  if (isRead && nodes.length > 1) {
    const standby = nodes.find((node) => node !== primary) ?? primary;
    return rules.routes.one(standby, "prepared_statement");
  }
  return rules.routes.one(isOnPrimary ? primary : first, "prepared_statement");
}

/**
 * A read that is no longer prepared on any pooled connection is routed like a new PREPARE. The
 * caller enforces `read_consistency`.
 */
function reroute(
  { multiStatement }: StatementAnalysis,
  { nodes, readAnalysis, sql }: PreparedInfo,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  if (nodes.length > 0 || readAnalysis === undefined || view.cluster.nodes.length === 1)
    return undefined;
  if (multiStatement || sql === undefined) return undefined;
  return decideRead(readAnalysis, sql, session, { ...view, freshness: undefined });
}

/** EXPLAIN EXECUTE goes where EXECUTE would. CREATE TABLE AS goes to the primary. */
export function decideExecuting(
  analysis: StatementAnalysis,
  { name, creates }: NonNullable<StatementAnalysis["executes"]>,
  session: RoutingSession,
  view: RoutingView,
): Route {
  if (!creates) return decidePrepared(analysis, { kind: "execute", name }, session, view);
  const primary = primaryOf(view.cluster);
  const route = view.rules.routes.one(primary, analysis.reason);
  const prepared = session.statements.infoOf(name);
  if (prepared === undefined || prepared.nodes.includes(primary)) return route;
  return { ...route, reprepare: { name, sql: prepared.sql } };
}

/**
 * Whether the node with the prepared statement cannot run it now: after a write, with arguments
 * that write, or when the node is down or lagging.
 */
function mustMove(
  analysis: StatementAnalysis,
  nodes: readonly NodeId[],
  { readTables }: PreparedInfo,
  session: RoutingSession,
  view: RoutingView,
): boolean {
  const { catalog, cluster, rules, writes } = view;
  const isUnavailable = (id: NodeId) => {
    const node = cluster.nodes[id];
    return node === undefined || !isLive(node) || session.lostNodes.has(id);
  };
  if (nodes.every(isUnavailable)) return true;
  if (analysis.multiStatement) return true;
  if (analysis.statement.kind === "deallocate") return false;
  if (nodes.some(isUnavailable)) return true;
  if (
    session.isRetrying ||
    argumentsNeedPrimary(analysis, view) ||
    needsPrimaryTime(analysis, session, catalog) ||
    isInReadWriteBlock(session, rules) ||
    session.pendingBoundary === "begin"
  )
    return true;
  if (!rules.loadBalance) return false;
  if (nodes.some((id) => isLagging(cluster, rules, id))) return true;
  if (session.status !== "I" && hasOneSnapshot(session)) return true;
  if (session.setOnPrimary !== "nothing" || session.hasLocalSettings || session.hasPendingSettings)
    return true;
  if (functionEffects(session, catalog) === "settings" || mayHoldLock(session, catalog))
    return true;
  if (session.writing && rules.onWrite === "always") return true;
  if (session.writing && session.status === "T" && rules.onWrite !== "off") return true;
  if (session.status !== "I" && readTables.some((table) => wroteTable(session, table))) return true;
  return rules.tracksWrites && recentWriteReason(readTables, writes) !== undefined;
}

function argumentsNeedPrimary(
  analysis: StatementAnalysis,
  { rules, catalog }: RoutingView,
): boolean {
  if (analysis.needsPrimary || analysis.readsSessionState) return true;
  if (analysis.indirectTempAccess !== "nothing" && catalog.temporaries.hasAny() !== false)
    return true;
  return callsWriter(analysis.calledFunctions, rules, catalog) === true;
}
