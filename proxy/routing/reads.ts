/**
 * Routes reads under server-side replication and determines the catalog lookups needed. The first
 * reason to use the primary wins, in Pgpool-II's order (docs/routing.md).
 */

import type { NodeId } from "../../core/base/state.ts";
import type { FunctionName, RelationName, StatementFacts } from "../../core/sql/analysis/facts.ts";
import { showsPrepared, showsTransaction } from "../../core/sql/analysis/session_objects.ts";
import { isTooLate, primaryOf } from "./balance.ts";
import type { CatalogLookups, CatalogQuestion } from "./catalog_lookups.ts";
import { callsWriter, isWriter } from "./functions.ts";
import { questionsOfSnapshot, readsOnPrimary } from "./one_snapshot.ts";
import { otherStandby } from "./other_standby.ts";
import { leftByFunctions, questionsOfRan } from "./ran_functions.ts";
import type { RecentlyWritten } from "./recently_written.ts";
import type { Route, RouteReason } from "./routes.ts";
import type { RoutingRules } from "./rules.ts";
import { chooseAnew, readingNode } from "./session_nodes.ts";
import { isRead, isTraced, type RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

export function decideRead(
  facts: StatementFacts,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  const early = beforeCatalog(facts, session, view);
  if (early === undefined && showsPrepared(facts.readTables)) {
    const node = readingNode(session, view);
    if (knowsPrepared(session, node)) return rules.routes.one(node, "prepared_statement");
  }
  if (early !== undefined) return rules.routes.one(primary, early);
  const bound = routeByCatalog(facts, sql, session, view);
  if (bound !== undefined) return bound;
  // Select the node only after all lookups, so that retries do not skew the distribution.
  let node = rules.statementLevel ? chooseAnew(session, view) : readingNode(session, view);
  if (isTooLate(cluster, rules, node)) {
    if (!rules.preferLowerDelay) return rules.routes.one(primary, "delayed");
    node = chooseAnew(session, view);
  }
  const shown = node === primary ? "shown" : (view.freshness?.of(facts, node) ?? "shown");
  if (shown === "shown") return rules.routes.one(node, "load_balanced");
  if (shown === "missing") {
    const other = otherStandby(node, session, view);
    if (other !== undefined) return rules.routes.one(other, "other_standby");
    return rules.routes.one(primary, "not_replayed");
  }
  return { kind: "ask", questions: [], freshness: shown };
}

/**
 * Returns the missing lookups or a route to the primary; undefined if a standby can run the read.
 */
export function routeByCatalog(
  facts: StatementFacts,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  const questions = questionsOf(facts, session, view);
  if (questions !== undefined) return { kind: "ask", questions };
  const reason = afterCatalog(facts, sql, session, view);
  return reason && view.rules.routes.one(primaryOf(view.cluster), reason);
}

/** Reasons to read on the primary that need no catalogs. */
function beforeCatalog(
  facts: StatementFacts,
  session: RoutingSession,
  view: RoutingView,
): RouteReason | undefined {
  const { rules } = view;
  if (session.writing && rules.onWrite === "always") return "wrote_earlier";
  if (!rules.loadBalance) return "load_balance_off";
  if (!isRead(facts, rules)) return "not_a_read";
  if (session.protocolMajor < 3) return "old_protocol";
  if (facts.asksSession) return "asks_session";
  if (facts.needsPrimary) return "primary_only";
  if (session.setOnPrimary !== "nothing") return "set_on_primary";
  if (leftByFunctions(session, view.catalog) === "settings") return "set_on_primary";
  // A pooled standby connection does not get a SERIALIZABLE default from the startup packet.
  const hasCharacteristics =
    session.status !== "I" || session.mayHaveDefaults || session.sharesConnections;
  if (hasCharacteristics && showsTransaction(facts.statement)) return "asks_session";
  if (session.status === "I") return session.startsSerializable ? "serializable" : undefined;
  if (session.writing) return "wrote_in_transaction";
  if (session.failed) return "failed_transaction";
  if (!readsOnPrimary(session, view)) return undefined;
  return session.isolation === "serializable" ? "serializable" : "one_snapshot";
}

/** Checked in Pgpool-II's order. All lookups must be complete. */
function afterCatalog(
  facts: StatementFacts,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): RouteReason | undefined {
  const { rules, catalog } = view;
  for (const table of facts.readTables) {
    if (isInformationSchema(table)) return "system_catalog";
    const relation = catalog.relation(table);
    if (relation?.systemCatalog === true) return "system_catalog";
    if (relation?.isUnreadable === true) return "unreadable_catalogs";
  }
  for (const table of facts.readTables) {
    if (catalog.relation(table)?.sequence === true) return "sequence";
  }
  if (rules.checkTemporary !== "none") {
    for (const table of facts.maybeTemporary) {
      if (table.schema === "pg_temp") return "temporary_table";
      const temporary =
        rules.checkTemporary === "trace"
          ? isTraced(session, table.name)
          : catalog.temporary(table.name);
      if (temporary === true) return "temporary_table";
    }
  }
  if (rules.checkUnlogged) {
    for (const table of facts.readTables) {
      if (catalog.relation(table)?.unlogged === true) return "unlogged_table";
    }
  }
  if (rules.primaryPatterns.length > 0 && matchesPattern(sql, rules)) return "query_pattern";
  if (callsWriter(facts.calledFunctions, rules, catalog) !== false) return "writing_function";
  if (viewCallsWriter(facts, rules, catalog)) return "writing_function";
  if (reachesTemporaries(facts, session, view)) return "temporary_table";
  if (session.status !== "I" && readsWritten(facts, session, rules)) return "dml_adaptive";
  if (mayHoldLock(session, catalog)) return "exclusive_lock";
  return rules.tracksWrites ? writtenLately(facts.readTables, view.writes) : undefined;
}

/** The lock counts for all reads, as a view, a partition or a function may reach its table under another name. */
export const mayHoldLock = (session: RoutingSession, catalog: CatalogLookups): boolean =>
  session.status !== "I" && (session.hasLocked || leftByFunctions(session, catalog) === "lock");

/** Requires a qualified name, since user tables may have names such as "columns". */
const isInformationSchema = ({ schema }: RelationName): boolean => schema === "information_schema";

/**
 * Whether the statement may use the session's temporary objects through a type, a function or an OID.
 * (Pgpool-II does not check this, and such a read fails on the standby.)
 */
function reachesTemporaries(
  facts: StatementFacts,
  session: RoutingSession,
  { rules, catalog }: RoutingView,
): boolean {
  if (rules.checkTemporary === "none" || !mayReach(facts, rules)) return false;
  if (rules.checkTemporary === "trace") return session.tracedTables.size > 0;
  return catalog.anyTemporary() === true;
}

/** Functions that the lists allow on standbys are trusted here. */
function mayReach({ reachesUnnamed }: StatementFacts, rules: RoutingRules): boolean {
  if (reachesUnnamed !== "functions") return reachesUnnamed === "types";
  return rules.readOnlyFunctions === undefined && rules.writeFunctions === undefined;
}

/**
 * Whether the node has the session's latest prepared statement, preferring SQL-level ones. Others
 * may be elsewhere.
 */
function knowsPrepared(session: RoutingSession, node: NodeId): boolean {
  return session.statements.lastPreparedOn().includes(node);
}

/**
 * dml_adaptive_global: checks whether any session recently wrote one of the tables. A statement
 * without tables cannot be stale.
 */
export function writtenLately(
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
  facts: StatementFacts,
  rules: RoutingRules,
  catalog: CatalogLookups,
): boolean {
  if (rules.readOnlyFunctions !== undefined || rules.writeFunctions !== undefined) return false;
  for (const table of facts.readTables) {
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
  facts: StatementFacts,
  session: RoutingSession,
  rules: RoutingRules,
): boolean {
  if (!rules.dmlAdaptive && session.dmlTables.size === 0) return false;
  for (const table of facts.readTables) {
    if (wroteTable(session, table)) return true;
    const name = table.name.toLowerCase();
    for (const called of facts.calledFunctions) {
      if (rules.dependentsOfFunction.get(called.name.toLowerCase()) === name) return true;
    }
  }
  return false;
}

/**
 * Lookups per query. Each is a column, and PostgreSQL allows 1664. The rest go in another query.
 */
const QUESTIONS_MAX = 500;

/** Collects all missing lookups so that one query can run them; undefined if there are none. */
function questionsOf(
  facts: StatementFacts,
  session: RoutingSession,
  view: RoutingView,
): readonly CatalogQuestion[] | undefined {
  const { rules, catalog } = view;
  let questions: CatalogQuestion[] | undefined;
  const ask = (question: CatalogQuestion): void => {
    questions ??= [];
    if (questions.length < QUESTIONS_MAX) questions.push(question);
  };
  const ofSnapshot = questionsOfSnapshot(session, catalog);
  for (const question of ofSnapshot) ask(question);
  // Session-specific lookups cannot be shared, and with one node they cannot change the route.
  const hasChoice = view.cluster.nodes.length > 1 || view.isPreview === true;
  let isUnreadable = false;
  for (const relation of facts.readTables) {
    const answer = catalog.relation(relation);
    if (answer === undefined) ask({ kind: "relation", relation });
    isUnreadable ||= answer?.isUnreadable === true;
  }
  if (rules.checkTemporary === "catalog" && hasChoice && !isUnreadable) {
    if (mayReach(facts, rules) && catalog.anyTemporary() === undefined) {
      ask({ kind: "any_temporary" });
    }
    for (const { name } of facts.maybeTemporary) {
      if (catalog.temporary(name) === undefined) ask({ kind: "temporary", name });
    }
  }
  askFunctions(facts.calledFunctions, rules, catalog, ask);
  for (const question of questionsOfRan(session, catalog)) ask(question);
  // The isolation level also determines how long the other results stay valid.
  return hasChoice || questions?.length !== ofSnapshot.length ? questions : undefined;
}

function askFunctions(
  functions: readonly FunctionName[],
  rules: RoutingRules,
  catalog: CatalogLookups,
  ask: (question: CatalogQuestion) => void,
): void {
  for (const called of functions) {
    if (isWriter(called, rules, catalog) === undefined) ask({ kind: "function", function: called });
  }
}

/** EXPLAIN ANALYZE stays on the primary; whether it counts as a write depends on its functions. */
export function explainedWriter(
  facts: StatementFacts,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  if (facts.statement.kind !== "explain" || facts.calledFunctions.length === 0) return undefined;
  if (session.status === "I" && view.rules.onWrite !== "always") return undefined;
  return askAboutCalls(facts, view);
}

/** Undefined if no function lookup is needed. */
export function askAboutCalls(facts: StatementFacts, view: RoutingView): Route | undefined {
  const questions: CatalogQuestion[] = [];
  askFunctions(facts.calledFunctions, view.rules, view.catalog, (each) => questions.push(each));
  return questions.length > 0 ? { kind: "ask", questions } : undefined;
}
