/**
 * Routes reads under server-side replication and determines the catalog lookups needed. The first
 * reason to use the primary wins, in Pgpool-II's order (docs/routing.md).
 */

import type { NodeId } from "../../core/base/state.ts";
import type {
  FunctionName,
  RelationName,
  StatementAnalysis,
} from "../../core/sql/analysis/analyze.ts";
import { showsPrepared, showsTransaction } from "../../core/sql/analysis/session_objects.ts";
import { isLagging, mismatchOf, primaryOf } from "./balance.ts";
import type { CatalogLookup, CatalogLookups } from "./catalog_lookups.ts";
import { customSettingProblem } from "./custom_setting_reads.ts";
import { executedFunctionLookups, functionEffects } from "./executed_functions.ts";
import { routeToFallback } from "./fallback_standby.ts";
import { callsWriter, isWriter, withIndirectCalls } from "./functions.ts";
import { primaryReadReason } from "./primary_reads.ts";
import type { RecentlyWritten } from "./recently_written.ts";
import type { Route, RouteReason } from "./routes.ts";
import type { RoutingRules } from "./rules.ts";
import { readingNode, reselectReadNode } from "./session_nodes.ts";
import { isRead, isTraced, type RoutingSession } from "./session_routing.ts";
import { hasOneSnapshot, snapshotLookups } from "./snapshot_routing.ts";
import { isInReadWriteBlock } from "./transaction_blocks.ts";
import { needsPrimaryTime } from "./transaction_time.ts";
import type { RoutingView } from "./view.ts";

export function decideRead(
  analysis: StatementAnalysis,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  const early = primaryReasonFromSession(analysis, session, view);
  if (early === undefined && showsPrepared(analysis.readTables)) {
    const node = readingNode(session, view);
    if (hasPreparedStatements(session, node)) return rules.routes.one(node, "prepared_statement");
  }
  if (early !== undefined) return rules.routes.one(primary, early);
  const forcedRoute = routeByCatalog(analysis, sql, session, view);
  if (forcedRoute !== undefined) return forcedRoute;
  if (session.isRetrying) return rules.routes.one(primary, "retried");
  // Select the node only after all lookups, so that retries do not skew the distribution.
  const hasWaited = view.freshness?.hasWaited === true || session.block.isMoving;
  const reselects = rules.statementLevel && !hasWaited;
  let node = reselects ? reselectReadNode(session, view) : readingNode(session, view);
  if (isLagging(cluster, rules, node)) {
    if (!rules.preferLowerDelay)
      return rules.routes.one(primary, mismatchOf(cluster.nodes[node]) ?? "delayed");
    node = reselectReadNode(session, view);
  }
  if (node === primary) return rules.routes.one(primary, primaryReadReason(session, view));
  if (session.deferredInspection?.requestStandbyRead() === false)
    return rules.routes.one(primary, "set_on_primary");
  const visibility = view.freshness?.of(analysis, node) ?? "fresh";
  if (visibility === "fresh") return rules.routes.one(node, "load_balanced");
  if (visibility === "faster") return rules.routes.one(primary, "faster_on_primary");
  if (visibility === "stale")
    return (
      routeToFallback(analysis, node, session, view) ?? rules.routes.one(primary, "not_replayed")
    );
  return { kind: "lookup", lookups: [], freshness: visibility };
}

/**
 * Returns the missing lookups or a route to the primary; undefined if a standby can run the read.
 */
export function routeByCatalog(
  analysis: StatementAnalysis,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  const reason = primaryReasonFromCatalog(analysis, sql, session, view);
  // Checked last, since a fact can expire at any moment.
  const lookups = missingLookups(analysis, session, view);
  if (lookups !== undefined) return { kind: "lookup", lookups };
  return reason && view.rules.routes.one(primaryOf(view.cluster), reason);
}

/** Reasons to read on the primary that need no catalogs. */
function primaryReasonFromSession(
  analysis: StatementAnalysis,
  session: RoutingSession,
  view: RoutingView,
): RouteReason | undefined {
  const { rules } = view;
  if (session.writing && rules.onWrite === "always") return "wrote_earlier";
  if (!rules.loadBalance) return rules.unbalancedReason;
  if (!isRead(analysis, rules)) return "not_a_read";
  if (session.protocolMajor < 3) return "old_protocol";
  if (analysis.readsSessionState) return "asks_session";
  if (analysis.needsPrimary) return "primary_only";
  if (session.setOnPrimary !== "nothing" || session.hasPendingSettings) return "set_on_primary";
  if (functionEffects(session, view.catalog) === "settings") return "set_on_primary";
  if (session.inferredState?.affectsReads) return "set_on_primary";
  // A pooled standby connection does not get a SERIALIZABLE default from the startup packet.
  const hasCharacteristics =
    session.status !== "I" || session.mayHaveDefaults || session.usesTransactionPooling;
  if (hasCharacteristics && showsTransaction(analysis.statement)) return "asks_session";
  if (session.pendingBoundary === "begin") return "read_write_transaction";
  if (session.status === "I")
    return session.startsSerializable || session.serializable.isSetAsDefault
      ? "serializable"
      : undefined;
  if (session.writing) return "wrote_in_transaction";
  if (session.failed) return "failed_transaction";
  if (session.hasLocalSettings && !session.block.isMovable) return "set_on_primary";
  if (!hasOneSnapshot(session))
    return isInReadWriteBlock(session, rules) ? "read_write_transaction" : undefined;
  return session.isolation === "serializable" ? "serializable" : "one_snapshot";
}

/** Checked in Pgpool-II's order. The result counts only if no lookup is missing. */
function primaryReasonFromCatalog(
  analysis: StatementAnalysis,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): RouteReason | undefined {
  const { rules, catalog } = view;
  for (const table of analysis.readTables) {
    if (isInformationSchema(table)) return "system_catalog";
    const relation = catalog.relation(table);
    if (relation?.systemCatalog === true) return "system_catalog";
    if (relation?.isUnreadable === true) return "unreadable_catalogs";
  }
  for (const table of analysis.readTables) {
    if (catalog.relation(table)?.sequence === true) return "sequence";
  }
  if (rules.checkTemporary !== "none") {
    for (const table of analysis.maybeTemporary) {
      if (table.schema === "pg_temp") return "temporary_table";
      const temporary =
        rules.checkTemporary === "trace"
          ? isTraced(session, table.name)
          : catalog.temporaries.has(table.name);
      if (temporary === true) return "temporary_table";
    }
  }
  if (rules.checkUnlogged) {
    for (const table of analysis.readTables) {
      if (catalog.relation(table)?.unlogged === true) return "unlogged_table";
    }
  }
  if (rules.primaryPatterns.length > 0 && matchesPattern(sql, rules)) return "query_pattern";
  const calls = withIndirectCalls(analysis.calledFunctions, analysis, catalog);
  if (callsWriter(calls, rules, catalog) !== false) return "writing_function";
  if (viewCallsWriter(analysis, rules, catalog)) return "writing_function";
  if (mayUseTempObjects(analysis, session, view)) return "temporary_table";
  if (session.status !== "I" && readsWritten(analysis, session, rules)) return "dml_adaptive";
  if (mayHoldLock(session, catalog)) return "exclusive_lock";
  if (needsPrimaryTime(analysis, session, catalog)) return "transaction_time";
  if (customSettingProblem(analysis, view) !== undefined) return "custom_setting";
  return rules.tracksWrites ? recentWriteReason(analysis.readTables, view.writes) : undefined;
}

/** The lock counts for all reads, as a view, a partition or a function may reach its table under another name. */
export const mayHoldLock = (session: RoutingSession, catalog: CatalogLookups): boolean =>
  session.status !== "I" && (session.hasLocked || functionEffects(session, catalog) === "lock");

/** Requires a qualified name, since user tables may have names such as "columns". */
const isInformationSchema = ({ schema }: RelationName): boolean => schema === "information_schema";

/**
 * Whether the statement may use the session's temporary objects through a type, a function or an OID.
 * (Pgpool-II does not check this, and such a read fails on the standby.)
 */
function mayUseTempObjects(
  analysis: StatementAnalysis,
  session: RoutingSession,
  { rules, catalog }: RoutingView,
): boolean {
  if (rules.checkTemporary === "none" || !mayReferenceIndirectly(analysis, rules)) return false;
  if (rules.checkTemporary === "trace") return session.tracedTables.size > 0;
  return catalog.temporaries.hasAny() === true;
}

/** Functions that the lists allow on standbys are trusted here. */
function mayReferenceIndirectly(
  { indirectTempAccess }: StatementAnalysis,
  rules: RoutingRules,
): boolean {
  if (indirectTempAccess !== "functions") return indirectTempAccess === "types";
  return rules.readOnlyFunctions === undefined && rules.writeFunctions === undefined;
}

/**
 * Whether the node has the session's latest prepared statement, preferring SQL-level ones. Others
 * may be elsewhere.
 */
function hasPreparedStatements(session: RoutingSession, node: NodeId): boolean {
  return session.statements.lastPreparedOn().includes(node);
}

/**
 * dml_adaptive_global: checks whether any session recently wrote one of the tables. A statement
 * without tables cannot be stale.
 */
export function recentWriteReason(
  tables: readonly RelationName[],
  writes: RecentlyWritten,
): RouteReason | undefined {
  if (writes.isCold) return "cold_start";
  for (const table of tables) if (writes.isStale(table.name)) return "written_lately";
  return undefined;
}

/**
 * Only the catalogs show which functions a view calls, so the function lists do not apply to views.
 */
function viewCallsWriter(
  analysis: StatementAnalysis,
  rules: RoutingRules,
  catalog: CatalogLookups,
): boolean {
  if (rules.readOnlyFunctions !== undefined || rules.writeFunctions !== undefined) return false;
  for (const table of analysis.readTables) {
    if (catalog.relation(table)?.callsVolatile === true) return true;
  }
  return false;
}

function matchesPattern(sql: string, rules: RoutingRules): boolean {
  const text = sql.includes('"') ? sql.replaceAll('"', "") : sql;
  for (const pattern of rules.primaryPatterns) if (pattern.test(text)) return true;
  return false;
}

export const wroteTable = (session: RoutingSession, { name }: RelationName): boolean =>
  session.dmlTables.has(name.toLowerCase());

/**
 * Whether the statement reads a table that was written in this transaction, or that depends on a function
 * in the statement (dml_adaptive_object_relationship_list).
 */
function readsWritten(
  analysis: StatementAnalysis,
  session: RoutingSession,
  rules: RoutingRules,
): boolean {
  if (!rules.dmlAdaptive && session.dmlTables.size === 0) return false;
  for (const table of analysis.readTables) {
    if (wroteTable(session, table)) return true;
    const name = table.name.toLowerCase();
    for (const called of analysis.calledFunctions) {
      if (rules.dependentsOfFunction.get(called.name.toLowerCase()) === name) return true;
    }
  }
  return false;
}

/**
 * Lookups per query. Each is a column, and PostgreSQL allows 1664. The rest go in another query.
 */
const LOOKUPS_MAX = 500;

/** Collects all missing lookups so that one query can run them; undefined if there are none. */
function missingLookups(
  analysis: StatementAnalysis,
  session: RoutingSession,
  view: RoutingView,
): readonly CatalogLookup[] | undefined {
  const { rules, catalog } = view;
  let lookups: CatalogLookup[] | undefined;
  const addLookup = (lookup: CatalogLookup): void => {
    lookups ??= [];
    if (lookups.length < LOOKUPS_MAX) lookups.push(lookup);
  };
  const forSnapshot = snapshotLookups(session);
  for (const lookup of forSnapshot) addLookup(lookup);
  // Session-specific lookups cannot be shared, and with one node they cannot change the route.
  const hasChoice = view.cluster.nodes.length > 1 || view.isPreview === true;
  let isUnreadable = false;
  for (const relation of analysis.readTables) {
    const info = catalog.relation(relation);
    if (info === undefined) addLookup({ kind: "relation", relation });
    isUnreadable ||= info?.isUnreadable === true;
  }
  if (rules.checkTemporary === "catalog" && hasChoice && !isUnreadable) {
    if (mayReferenceIndirectly(analysis, rules) && catalog.temporaries.hasAny() === undefined) {
      addLookup({ kind: "any_temporary" });
    }
    for (const { name } of analysis.maybeTemporary) {
      if (catalog.temporaries.has(name) === undefined) addLookup({ kind: "temporary", name });
    }
  }
  addFunctionLookups(analysis.calledFunctions, rules, catalog, addLookup);
  const indirect = hasChoice ? catalog.indirectCalls(analysis) : [];
  if (indirect === undefined) addLookup({ kind: "model" });
  else addFunctionLookups(indirect, rules, catalog, addLookup);
  for (const lookup of executedFunctionLookups(session, catalog)) addLookup(lookup);
  // The isolation level also determines how long the other results stay valid.
  return hasChoice || lookups?.length !== forSnapshot.length ? lookups : undefined;
}

function addFunctionLookups(
  functions: readonly FunctionName[],
  rules: RoutingRules,
  catalog: CatalogLookups,
  addLookup: (lookup: CatalogLookup) => void,
): void {
  for (const called of functions) {
    if (isWriter(called, rules, catalog) === undefined)
      addLookup({ kind: "function", function: called });
  }
}

/** EXPLAIN ANALYZE stays on the primary; whether it counts as a write depends on its functions. */
export function explainLookupRoute(
  analysis: StatementAnalysis,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  if (analysis.statement.kind !== "explain" || analysis.calledFunctions.length === 0)
    return undefined;
  if (session.status === "I" && view.rules.onWrite !== "always") return undefined;
  return functionLookupRoute(analysis, view);
}

/** Undefined if no function lookup is needed. */
export function functionLookupRoute(
  analysis: StatementAnalysis,
  view: RoutingView,
): Route | undefined {
  const lookups: CatalogLookup[] = [];
  addFunctionLookups(analysis.calledFunctions, view.rules, view.catalog, (each) =>
    lookups.push(each),
  );
  return lookups.length > 0 ? { kind: "lookup", lookups } : undefined;
}
