/**
 * Routing in native replication and snapshot isolation. Here the catalogs are not read for tables, and
 * delays and patterns do not matter; only functions that write do.
 */

import { isLive } from "../../core/base/state.ts";
import type { RelationName, StatementFacts } from "../../core/sql/analysis/facts.ts";
import { keepingFunctions } from "../../core/sql/analysis/own_functions.ts";
import { undoesPart } from "../../core/sql/analysis/transaction_end.ts";
import { chooseLoadBalanceNode, primaryOf } from "./balance.ts";
import type { CatalogQuestion } from "./catalog_lookups.ts";
import { callsWriter, isWriter } from "./functions.ts";
import { tellsTransaction } from "./looking_functions.ts";
import { type PreparedStatements, withExecuted } from "./prepared_statements.ts";
import type { NodesRoute, Route, RouteReason } from "./routes.ts";
import { isRead, type RoutingSession } from "./session_routing.ts";
import type { RoutingView } from "./view.ts";

export function decideReplicated(
  facts: StatementFacts,
  session: RoutingSession,
  view: RoutingView,
): Route {
  const { cluster, rules } = view;
  const { statement } = facts;
  const filled = withExecuted("fills", facts, session.statements);
  const columns = columnQuestions(filled, session, view);
  if (columns.length > 0) return ask(columns, session);
  const procedures = procedureLookups(facts, session, view);
  if (procedures.length > 0) return ask(procedures, session);
  if (!facts.multiStatement && (statement.kind === "execute" || statement.kind === "deallocate")) {
    const { name } = statement;
    const prepared = name === undefined ? undefined : session.statements.known(name);
    if (prepared === undefined) return onAll(view, "replicated");
    if (statement.kind === "execute") {
      // A statement that writes runs on all nodes, and is prepared first where it is missing.
      if (!prepared.reads) return onAll(view, "replicated");
      const calledFunctions = [...prepared.calledFunctions, ...facts.calledFunctions];
      const questions = questionsOf({ calledFunctions }, session, view);
      if (questions.length > 0) return ask(questions, session);
      if (callsWriter(calledFunctions, rules, view.catalog) !== false)
        return onAll(view, "replicated");
      const held = heldByTransaction(session, view);
      if (held !== undefined) return rules.routes.one(primaryOf(cluster), held);
    }
    const [first] = prepared.nodes;
    if (first === undefined) return onAll(view, "replicated");
    return rules.routes.several(prepared.nodes, first, "prepared_statement");
  }
  if (facts.multiStatement) return onAll(view, "multi_statement");
  const main = primaryOf(cluster);
  if (facts.reason === "snapshot_setting") {
    session.snapshotNode = main; // the other nodes have not exported this snapshot
    return rules.routes.one(main, "snapshot_setting");
  }
  if (!isRead(facts, rules)) return onAll(view, "replicated");
  if (rules.loadBalance && readsSnapshot(facts, session, view)) return balanced(session, view);
  const questions = questionsOf(facts, session, view);
  if (questions.length > 0) return ask(questions, session);
  const writes = callsWriter(facts.calledFunctions, rules, view.catalog) !== false;
  if (!writes && facts.calledFunctions.some(tellsTransaction)) {
    return rules.routes.one(main, "transaction_id");
  }
  if (rules.replicateSelect || writes) return onAll(view, "replicated");
  if (!rules.loadBalance) return rules.routes.one(main, "load_balance_off");
  const held = heldByTransaction(session, view);
  return held === undefined ? balanced(session, view) : rules.routes.one(main, held);
}

/**
 * On another node, a read could wait for a client that is blocked by this write: a deadlock that no
 * server detects.
 */
const hasWritten = (session: RoutingSession): boolean =>
  session.own === "none" ? session.status !== "I" && session.writing : session.wroteData;

/**
 * Why the transaction must read on the main node; undefined when it need not. Above READ COMMITTED all
 * reads use one snapshot. In snapshot isolation all nodes have the same one, unless the client has imported
 * it.
 */
function heldByTransaction(
  session: RoutingSession,
  { cluster }: RoutingView,
): RouteReason | undefined {
  const { status, failed, isolation, snapshotNode } = session;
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
function ask(questions: readonly CatalogQuestion[], session: RoutingSession): Route {
  const isAsked = questions.some(({ kind }) => kind === "isolation");
  const isUnknown = session.hasBegun && session.isolation === "unknown" && !isAsked;
  return { kind: "ask", questions: isUnknown ? [...questions, { kind: "isolation" }] : questions };
}

/** Ignores functions in an INSERT; otherwise every row of a batch would need a lookup. */
export function mayChangeSettings(facts: StatementFacts, statements: PreparedStatements): boolean {
  if (facts.multiStatement || facts.setsHere !== "nothing") return true;
  if (facts.statement.kind === "transaction") return undoesPart(facts.statement);
  return !facts.isPlain && withExecuted("fills", facts, statements).length === 0;
}

/** A procedure may change a column default, so its source must be known before the next INSERT. */
function procedureLookups(
  { statement, runs }: StatementFacts,
  session: RoutingSession,
  { catalog }: RoutingView,
): readonly CatalogQuestion[] {
  if (statement.kind !== "other" || statement.tag !== "CallStmt" || session.failed) return [];
  const unknown = runs.filter((called) => catalog.function(called) === undefined);
  return unknown.map((called) => ({ kind: "function", function: called }));
}

/** The table lookups needed before an INSERT. */
function columnQuestions(
  tables: readonly RelationName[],
  session: RoutingSession,
  { catalog }: RoutingView,
): readonly CatalogQuestion[] {
  // In a failed transaction nothing is inserted.
  if (tables.length === 0 || session.failed) return [];
  const questions: CatalogQuestion[] = [];
  for (const relation of tables) {
    if (catalog.columns(relation) !== undefined) continue;
    const { name } = relation;
    if (catalog.temporary(name) === undefined) questions.push({ kind: "temporary", name });
    questions.push({ kind: "columns", relation });
  }
  return questions;
}

/**
 * In snapshot isolation a read-only transaction can read on any node and call any function, unless that
 * changes the session for later statements.
 */
const readsSnapshot = (
  { calledFunctions }: StatementFacts,
  session: RoutingSession,
  { cluster }: RoutingView,
): boolean =>
  cluster.mode === "snapshot_isolation" &&
  session.status === "T" &&
  session.readOnlyTransaction &&
  session.snapshotNode === undefined &&
  !calledFunctions.some(({ name }) => keepingFunctions.has(name));

function questionsOf(
  facts: Pick<StatementFacts, "calledFunctions">,
  session: RoutingSession,
  { rules, catalog }: RoutingView,
): readonly CatalogQuestion[] {
  const questions: CatalogQuestion[] = [];
  const isOpen = session.status !== "I" && !session.writing && !session.failed;
  if (isOpen && rules.loadBalance && session.isolation === "unknown") {
    questions.push({ kind: "isolation" }); // the result matters only in this case
  }
  for (const called of facts.calledFunctions) {
    if (isWriter(called, rules, catalog) === undefined) {
      questions.push({ kind: "function", function: called });
    }
  }
  return questions;
}

function balanced(session: RoutingSession, view: RoutingView): NodesRoute {
  const { cluster, rules, random } = view;
  const noted = session.loadBalanceNode;
  const node = noted === undefined ? undefined : cluster.nodes[noted];
  if (node === undefined || !isLive(node) || rules.statementLevel) {
    session.loadBalanceNode = chooseLoadBalanceNode(session, cluster, rules, random);
    session.choices++;
  }
  return rules.routes.one(session.loadBalanceNode ?? primaryOf(cluster), "load_balanced");
}

const onAll = ({ cluster, rules }: RoutingView, why: RouteReason): NodesRoute =>
  rules.routes.all(cluster, why);
