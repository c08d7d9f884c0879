/**
 * Decides to which nodes a statement goes, and why. The first matching rule decides, in Pgpool-II's order
 * (docs/routing.md). Random numbers, the state of the cluster and facts from the catalogs are arguments.
 * One decision uses one snapshot of the cluster.
 */

import { isLive, type NodeId } from "../../core/cluster/state.ts";
import type { FunctionName, RelationName, StatementFacts } from "../../core/sql/facts.ts";
import { showsPrepared, showsTransaction } from "../../core/sql/session_objects.ts";
import { isPoolShow } from "../../core/sql/statement.ts";
import { endOf, endsFailure } from "../../core/sql/transaction_end.ts";
import { chooseLoadBalanceNode, isTooLate, isUsable, primaryOf } from "./balance.ts";
import type { CatalogLookups, CatalogQuestion } from "./catalog_lookups.ts";
import { callsWriter, isWriter, setByFunctions } from "./functions.ts";
import {
  boundBySnapshot,
  looksAtData,
  questionsOfSnapshot,
  readsOnPrimary,
} from "./one_snapshot.ts";
import { nodesWithSettings, otherStandby } from "./other_standby.ts";
import type { KnownStatement } from "./prepared_statements.ts";
import type { RecentlyWritten } from "./recently_written.ts";
import { decideReplicated } from "./replicated.ts";
import type { NodesRoute, Route, RouteReason } from "./routes.ts";
import type { RoutingRules } from "./rules.ts";
import { isRead, isTraced, type RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

export type Protocol = "simple" | "extended";

/**
 * Decides for one statement. It may choose or change the session's load-balance node, and records the node
 * with the first query of a transaction. Nothing else changes.
 */
export function decideRoute(
  facts: StatementFacts,
  sql: string,
  protocol: Protocol,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = facts;
  // In both protocols. (In Pgpool-II only in the simple one.)
  if (statement.kind === "pgpool") return rules.routes.pgpoolCommand;
  if (isPoolShow(statement)) return rules.routes.showPool;
  switch (cluster.mode) {
    case "raw":
      return rules.routes.one(primaryOf(cluster), "raw_mode");
    case "streaming_replication":
    case "logical_replication":
    case "slony":
      return decideStreaming(facts, sql, protocol, session, view);
    case "native_replication":
    case "snapshot_isolation":
      return decideReplicated(facts, session, view);
  }
}

function decideStreaming(
  facts: StatementFacts,
  sql: string,
  protocol: Protocol,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  if (session.failed && session.status !== "I" && !mayFollowFailure(facts)) {
    if (protocol === "simple" && isRefusedHere(facts, session)) {
      return rules.routes.failedTransaction;
    }
    return rules.routes.one(primary, "failed_transaction");
  }
  if (session.status === "I") return decideByKind(facts, sql, session, view);
  const bound = boundBySnapshot(facts, session, cluster);
  if (bound !== undefined) return rules.routes.one(bound, "one_snapshot");
  const route = decideByKind(facts, sql, session, view);
  if (route.kind === "nodes" && looksAtData(facts)) session.noteSnapshot(route.main);
  return route;
}

function decideByKind(
  facts: StatementFacts,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = facts;
  const primary = primaryOf(cluster);
  if (statement.kind === "execute" || statement.kind === "deallocate") {
    return decidePrepared(facts, statement, session, view);
  }
  // Several settings of a driver in one query string go to all nodes. (In Pgpool-II only to the primary.)
  const everyNodes = facts.onlySettings && session.begunOn !== "primary";
  if (everyNodes) return everywhere(session, view, "session_setting");
  if (facts.multiStatement) return rules.routes.one(primary, "multi_statement");
  if (facts.executes !== undefined) return decideExecuting(facts, facts.executes, session, view);
  switch (facts.destination) {
    case "primary":
      return explainedWriter(facts, session, view) ?? rules.routes.one(primary, facts.reason);
    case "both":
      return session.begunOn === "primary"
        ? rules.routes.one(primary, "multi_statement_transaction")
        : everywhere(session, view, facts.reason, otherNodesSql(facts));
    case "either":
      return decideRead(facts, sql, session, view);
  }
}

/** What PostgreSQL accepts in a failed transaction, and the empty query, which does nothing. */
const mayFollowFailure = ({ statement }: StatementFacts): boolean =>
  endsFailure(statement) || statement.kind === "empty";

/**
 * Whether pgpool itself refuses the statement in a failed transaction. If the primary has the error it
 * refuses the statement too, with PostgreSQL's message, which differs for some statements.
 */
function isRefusedHere({ statement }: StatementFacts, session: RoutingSession): boolean {
  if (session.failure !== "elsewhere" || statement.kind === "unparsable") return false;
  // In a failed transaction PREPARE TRANSACTION is a ROLLBACK.
  return endOf(statement) !== "two_phase";
}

/**
 * The text for standbys in place of BEGIN or SET, without options that a standby refuses, such as READ
 * WRITE.
 */
export function otherNodesSql({ statement }: StatementFacts): string | undefined {
  if (statement.kind !== "transaction" || statement.control.kind !== "begin") return undefined;
  const { readWrite, isolation } = statement.control;
  return readWrite || isolation === "serializable" ? "BEGIN" : undefined;
}

/** The nodes that get BEGIN, SET and the like: the primary and the session's load-balance node. */
function everywhere(
  session: RoutingSession,
  view: RoutingView,
  why: RouteReason,
  otherSql?: string,
): NodesRoute {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  if (!rules.loadBalance) return rules.routes.one(primary, why);
  if (rules.statementLevel) {
    const live: NodeId[] = [];
    for (const node of cluster.nodes) {
      if (node.id === primary || isUsable(session, node)) live.push(node.id);
    }
    return rules.routes.several(live, primary, why, otherSql);
  }
  const reader = readingNode(session, view);
  if (why === "session_setting" && view.freshness !== undefined && session.status === "I") {
    const nodes = nodesWithSettings(primary, reader, session, cluster);
    return rules.routes.several(nodes, primary, why, otherSql);
  }
  return rules.routes.pair(primary, reader, why, otherSql);
}

/** The session's load-balance node. It is chosen now if there is none, or if it is down. */
function readingNode(session: RoutingSession, view: RoutingView): NodeId {
  const { cluster } = view;
  const noted = session.loadBalanceNode;
  const node = noted === undefined ? undefined : cluster.nodes[noted];
  if (node !== undefined && (isUsable(session, node) || node.id === primaryOf(cluster))) {
    return node.id;
  }
  return chooseAnew(session, view);
}

function chooseAnew(session: RoutingSession, view: RoutingView): NodeId {
  const chosen = chooseLoadBalanceNode(session, view.cluster, view.rules, view.random);
  session.loadBalanceNode = chosen;
  session.choices++;
  session.mayLackBegin = session.status !== "I";
  return chosen;
}

function decideRead(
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
  const questions = questionsOf(facts, session, view);
  if (questions !== undefined) return { kind: "ask", questions };
  const reason = afterCatalog(facts, sql, session, view);
  if (reason !== undefined) return rules.routes.one(primary, reason);
  // The node is chosen only when all facts from the catalogs are known, so that their queries do not
  // distort the distribution.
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
  if (session.ran.size > 0 && setByFunctions(session, view.catalog)) return "set_on_primary";
  const hasCharacteristics = session.status !== "I" || session.mayHaveDefaults;
  if (hasCharacteristics && showsTransaction(facts.statement)) return "asks_session";
  if (session.status === "I") return undefined;
  if (session.writing) return "wrote_in_transaction";
  if (session.failed) return "failed_transaction";
  if (!readsOnPrimary(session, view)) return undefined;
  return session.isolation === "serializable" ? "serializable" : "one_snapshot";
}

/**
 * Reasons to read on the primary that need the catalogs, in Pgpool-II's order. All facts are known here.
 */
function afterCatalog(
  facts: StatementFacts,
  sql: string,
  session: RoutingSession,
  view: RoutingView,
): RouteReason | undefined {
  const { rules, catalog } = view;
  for (const table of facts.readTables) {
    if (isInformationSchema(table)) return "system_catalog";
    if (catalog.relation(table)?.systemCatalog === true) return "system_catalog";
  }
  for (const table of facts.readTables) {
    if (catalog.relation(table)?.sequence === true) return "sequence";
  }
  if (rules.checkTemporary !== "none") {
    for (const table of facts.maybeTemporary) {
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
  if (session.dmlTransaction && readsWritten(facts, session, rules)) return "dml_adaptive";
  return rules.tracksWrites ? writtenLately(facts.readTables, view.writes) : undefined;
}

/** Only with this schema in the statement, since users' own tables may have names such as "columns". */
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
 * Whether the node has the prepared statements of the session. Those prepared by SQL are on the last node,
 * others may not be.
 */
function knowsPrepared(session: RoutingSession, node: NodeId): boolean {
  return session.statements.lastPreparedOn().includes(node);
}

/**
 * Whether a table that the statement reads was written lately by any session (dml_adaptive_global).
 * A statement that reads no table cannot be stale.
 */
function writtenLately(
  tables: readonly RelationName[],
  writes: RecentlyWritten,
): RouteReason | undefined {
  if (writes.isCold) return "cold_start";
  for (const table of tables) if (writes.isStale(table.name)) return "written_lately";
  return undefined;
}

/** Only the catalogs tell which functions a view calls, so the lists of functions do not apply to views. */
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

const wroteTable = (session: RoutingSession, { name }: RelationName): boolean =>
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
 * The most look-ups in one query. Each is a column, of which PostgreSQL allows 1664. The rest follows in
 * another query.
 */
const QUESTIONS_MAX = 500;

/** All missing facts for this statement, so that one query reads them; undefined when all are known. */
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
  for (const question of questionsOfSnapshot(session, catalog)) ask(question);
  for (const relation of facts.readTables) {
    if (catalog.relation(relation) === undefined) ask({ kind: "relation", relation });
  }
  if (rules.checkTemporary === "catalog") {
    if (mayReach(facts, rules) && catalog.anyTemporary() === undefined) {
      ask({ kind: "any_temporary" });
    }
    for (const { name } of facts.maybeTemporary) {
      if (catalog.temporary(name) === undefined) ask({ kind: "temporary", name });
    }
  }
  askFunctions(facts.calledFunctions, rules, catalog, ask);
  for (const { called } of session.ran.values()) {
    if (catalog.function(called) === undefined) ask({ kind: "function", function: called });
  }
  return questions;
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
function explainedWriter(
  facts: StatementFacts,
  session: RoutingSession,
  view: RoutingView,
): Route | undefined {
  if (facts.statement.kind !== "explain" || facts.calledFunctions.length === 0) return undefined;
  if (session.status === "I" && view.rules.onWrite !== "always") return undefined;
  const questions: CatalogQuestion[] = [];
  askFunctions(facts.calledFunctions, view.rules, view.catalog, (each) => questions.push(each));
  return questions.length > 0 ? { kind: "ask", questions } : undefined;
}

/** EXECUTE and DEALLOCATE go to the node where the statement was prepared. */
function decidePrepared(
  facts: StatementFacts,
  statement: Extract<StatementFacts["statement"], { kind: "execute" | "deallocate" }>,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const primary = primaryOf(cluster);
  const { name } = statement;
  if (name === undefined) {
    const several = facts.multiStatement || session.begunOn === "primary";
    return several
      ? rules.routes.one(primary, "multi_statement")
      : everywhere(session, view, "session_setting");
  }
  const known = session.statements.known(name);
  if (known === undefined) {
    return rules.routes.one(primary, "unknown_statement");
  }
  const { nodes } = known;
  const first = nodes[0] ?? primary;
  const isHere = nodes.includes(primary);
  const executes = statement.kind === "execute";
  const isRead = known.reads && executes;
  // After DEALLOCATE the query string may have any statement, and only with one node is it known how many
  // have run.
  const isPrimarys = executes ? known.usesNames : facts.multiStatement;
  const reader = isRead ? nodes.find((node) => node !== primary) : undefined;
  const shown = reader === undefined ? undefined : view.freshness?.of(undefined, reader);
  if (typeof shown === "object") return { kind: "ask", questions: [], freshness: shown };
  const moves =
    shown === "missing" || ((!isHere || isRead) && mustMove(facts, known, session, view));
  if (isPrimarys || moves) {
    const route = rules.routes.one(primary, isHere ? "prepared_statement" : "prepared_again");
    return isHere ? route : { ...route, reprepare: { name, sql: known.sql } };
  }
  const isElsewhere = isRead && (!isHere || nodes.length > 1);
  const questions = isElsewhere ? questionsOfSnapshot(session, view.catalog) : [];
  if (questions.length > 0) return { kind: "ask", questions };
  if (isRead && nodes.length > 1) {
    const elsewhere = nodes.find((node) => node !== primary) ?? primary;
    return rules.routes.one(elsewhere, "prepared_statement");
  }
  return rules.routes.several(nodes, isHere ? primary : first, "prepared_statement");
}

/** EXPLAIN EXECUTE goes where EXECUTE would. CREATE TABLE AS goes to the primary. */
function decideExecuting(
  facts: StatementFacts,
  { name, creates }: NonNullable<StatementFacts["executes"]>,
  session: RoutingSession,
  view: RoutingView,
): Route {
  if (!creates) return decidePrepared(facts, { kind: "execute", name }, session, view);
  const primary = primaryOf(view.cluster);
  const route = view.rules.routes.one(primary, facts.reason);
  const known = session.statements.known(name);
  if (known === undefined || known.nodes.includes(primary)) return route;
  return { ...route, reprepare: { name, sql: known.sql } };
}

/**
 * Whether the node with the prepared statement cannot run it now: there was a write before, or the node is
 * down.
 */
function mustMove(
  facts: StatementFacts,
  { nodes, readTables }: KnownStatement,
  session: RoutingSession,
  view: RoutingView,
): boolean {
  const { cluster, rules, writes } = view;
  const isGone = (id: NodeId) => {
    const node = cluster.nodes[id];
    return node === undefined || !isLive(node) || session.lostNodes.has(id);
  };
  if (nodes.every(isGone)) return true;
  if (facts.multiStatement) return true;
  if (facts.statement.kind === "deallocate") return false;
  if (nodes.some(isGone)) return true;
  if (!rules.loadBalance) return false;
  if (session.status !== "I" && readsOnPrimary(session, view)) return true;
  if (session.setOnPrimary !== "nothing") return true;
  if (session.ran.size > 0 && setByFunctions(session, view.catalog) !== false) return true;
  if (session.writing && session.status === "T" && rules.onWrite !== "off") return true;
  if (session.dmlTransaction && readTables.some((table) => wroteTable(session, table))) return true;
  return rules.tracksWrites && writtenLately(readTables, writes) !== undefined;
}
