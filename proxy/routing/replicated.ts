/**
 * Routing in native replication and snapshot isolation. Here the catalogs are not read for tables, and
 * delays and patterns do not matter; only functions that write do.
 */

import { isLive } from "../../core/base/state.ts";
import type { RelationName, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { statefulFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { isRollbackTo } from "../../core/sql/analysis/transaction_end.ts";
import { chooseLoadBalanceNode, primaryOf } from "./balance.ts";
import type { CatalogLookup } from "./catalog_lookups.ts";
import { callsWriter, isWriter } from "./functions.ts";
import { type PreparedStatements, withExecuted } from "./prepared_statements.ts";
import { isXidFunction } from "./read_only_builtins.ts";
import type { NodesRoute, Route, RouteReason } from "./routes.ts";
import { isRead, type RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

export function decideReplicated(
  analysis: StatementAnalysis,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = analysis;
  const filled = withExecuted("fills", analysis, session.statements);
  const columns = columnLookups(filled, session, view);
  if (columns.length > 0) return lookupRoute(columns, session);
  const procedures = procedureLookups(analysis, session, view);
  if (procedures.length > 0) return lookupRoute(procedures, session);
  if (
    !analysis.multiStatement &&
    (statement.kind === "execute" || statement.kind === "deallocate")
  ) {
    const { name } = statement;
    const prepared = name === undefined ? undefined : session.statements.infoOf(name);
    if (prepared === undefined) return routeToAll(view, "replicated");
    if (statement.kind === "execute") {
      // A statement that writes runs on all nodes, and is prepared first where it is missing.
      if (!prepared.reads) return routeToAll(view, "replicated");
      const calledFunctions = [...prepared.calledFunctions, ...analysis.calledFunctions];
      const lookups = missingLookups({ calledFunctions }, session, view);
      if (lookups.length > 0) return lookupRoute(lookups, session);
      if (callsWriter(calledFunctions, rules, view.catalog) !== false)
        return routeToAll(view, "replicated");
      const pinReason = mainNodeReason(session, view);
      if (pinReason !== undefined) return rules.routes.one(primaryOf(cluster), pinReason);
    }
    const [first] = prepared.nodes;
    if (first === undefined) return routeToAll(view, "replicated");
    return rules.routes.several(prepared.nodes, first, "prepared_statement");
  }
  if (analysis.multiStatement) return routeToAll(view, "multi_statement");
  const main = primaryOf(cluster);
  if (analysis.reason === "snapshot_setting") {
    session.snapshotNode = main; // the other nodes have not exported this snapshot
    return rules.routes.one(main, "snapshot_setting");
  }
  if (!isRead(analysis, rules)) return routeToAll(view, "replicated");
  if (rules.loadBalance && readsSnapshot(analysis, session, view))
    return balancedRoute(session, view);
  const lookups = missingLookups(analysis, session, view);
  if (lookups.length > 0) return lookupRoute(lookups, session);
  const writes = callsWriter(analysis.calledFunctions, rules, view.catalog) !== false;
  if (!writes && analysis.calledFunctions.some(isXidFunction)) {
    return rules.routes.one(main, "transaction_id");
  }
  if (rules.replicateSelect || writes) return routeToAll(view, "replicated");
  if (!rules.loadBalance) return rules.routes.one(main, rules.unbalancedReason);
  const pinReason = mainNodeReason(session, view);
  return pinReason === undefined ? balancedRoute(session, view) : rules.routes.one(main, pinReason);
}

/**
 * On another node, a read could wait for a client that is blocked by this write: a deadlock that no
 * server detects.
 */
const hasWritten = (session: RoutingSession): boolean =>
  session.internalState === "none" ? session.status !== "I" && session.writing : session.wroteData;

/**
 * Why the transaction must read on the main node; undefined when it need not. Above READ COMMITTED all
 * reads use one snapshot. In snapshot isolation all nodes have the same one, unless the client has imported
 * it.
 */
function mainNodeReason(
  session: RoutingSession,
  { cluster }: RoutingView,
): RouteReason | undefined {
  const { status, failed, isolation, snapshotNode } = session;
  if (cluster.mayHaveDiverged) return "unclean_stop";
  if (hasWritten(session)) return "wrote_in_transaction";
  // In an internal block only a level from SET counts, since an earlier read may have its snapshot
  // on another node.
  if (status === "I" && !(session.hasBegun && session.isLevelSet)) return undefined;
  if (failed) return "failed_transaction";
  if (isolation === "serializable") return "serializable";
  const isSame = cluster.mode === "snapshot_isolation" && snapshotNode === undefined;
  return isolation === "repeatable_read" && !isSame ? "one_snapshot" : undefined;
}

/** Also queries the isolation level, which determines how long the results stay valid. */
function lookupRoute(lookups: readonly CatalogLookup[], session: RoutingSession): Route {
  const isIncluded = lookups.some(({ kind }) => kind === "isolation");
  const isUnknown = session.hasBegun && session.isolation === "unknown" && !isIncluded;
  return { kind: "lookup", lookups: isUnknown ? [...lookups, { kind: "isolation" }] : lookups };
}

/** Ignores functions in an INSERT; otherwise every row of a batch would need a lookup. */
export function mayChangeSettings(
  analysis: StatementAnalysis,
  statements: PreparedStatements,
): boolean {
  if (analysis.multiStatement || analysis.nodeSettingScope !== "nothing") return true;
  if (analysis.statement.kind === "transaction") return isRollbackTo(analysis.statement);
  return !analysis.isStateless && withExecuted("fills", analysis, statements).length === 0;
}

/** A procedure may change a column default, so its source must be known before the next INSERT. */
function procedureLookups(
  { statement, userFunctions }: StatementAnalysis,
  session: RoutingSession,
  { catalog }: RoutingView,
): readonly CatalogLookup[] {
  if (statement.kind !== "other" || statement.tag !== "CallStmt" || session.failed) return [];
  const unknown = userFunctions.filter((called) => catalog.function(called) === undefined);
  return unknown.map((called) => ({ kind: "function", function: called }));
}

/** The table lookups needed before an INSERT. */
function columnLookups(
  tables: readonly RelationName[],
  session: RoutingSession,
  { catalog }: RoutingView,
): readonly CatalogLookup[] {
  // In a failed transaction nothing is inserted.
  if (tables.length === 0 || session.failed) return [];
  const lookups: CatalogLookup[] = [];
  for (const relation of tables) {
    if (catalog.columns.of(relation) !== undefined) continue;
    const { name } = relation;
    if (catalog.temporaries.has(name) === undefined) lookups.push({ kind: "temporary", name });
    lookups.push({ kind: "columns", relation });
  }
  return lookups;
}

/**
 * In snapshot isolation a read-only transaction can read on any node and call any function, unless that
 * changes the session for later statements.
 */
const readsSnapshot = (
  { calledFunctions }: StatementAnalysis,
  session: RoutingSession,
  { cluster }: RoutingView,
): boolean =>
  cluster.mode === "snapshot_isolation" &&
  session.status === "T" &&
  session.readOnlyTransaction &&
  session.snapshotNode === undefined &&
  !calledFunctions.some(({ name }) => statefulFunctions.has(name));

function missingLookups(
  analysis: Pick<StatementAnalysis, "calledFunctions">,
  session: RoutingSession,
  { rules, catalog }: RoutingView,
): readonly CatalogLookup[] {
  const lookups: CatalogLookup[] = [];
  const isOpen = session.status !== "I" && !session.writing && !session.failed;
  if (isOpen && rules.loadBalance && session.isolation === "unknown") {
    lookups.push({ kind: "isolation" }); // the result matters only in this case
  }
  for (const called of analysis.calledFunctions) {
    if (isWriter(called, rules, catalog) === undefined) {
      lookups.push({ kind: "function", function: called });
    }
  }
  return lookups;
}

function balancedRoute(session: RoutingSession, view: RoutingView): NodesRoute {
  const { cluster, rules, random } = view;
  if (cluster.mayHaveDiverged) return rules.routes.one(primaryOf(cluster), "unclean_stop");
  const currentId = session.loadBalanceNode;
  const node = currentId === undefined ? undefined : cluster.nodes[currentId];
  if (node === undefined || !isLive(node) || rules.statementLevel) {
    session.loadBalanceNode = chooseLoadBalanceNode(session, cluster, rules, random);
    session.selectionCount++;
  }
  return rules.routes.one(session.loadBalanceNode ?? primaryOf(cluster), "load_balanced");
}

const routeToAll = ({ cluster, rules }: RoutingView, why: RouteReason): NodesRoute =>
  rules.routes.all(cluster, why);
