/**
 * The tables that a session has written: those of its transaction for dml_adaptive, and those that are
 * committed for dml_adaptive_global.
 */
import { ownSet } from "../../core/shared_empty.ts";
import type { StatementFacts, TransactionControl } from "../../core/sql/facts.ts";
import { endOf } from "../../core/sql/transaction_end.ts";
import type { RoutingRules } from "./rules.ts";
import { isRead, type RoutingSession } from "./session_routing.ts";

/**
 * Call this for each statement when it is sent. dml_adaptive also counts writes that fail. A transaction
 * that goes on after COMMIT or ROLLBACK within a query string exists only on the primary.
 */
export function noteSent(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
): void {
  const mayGoOn = facts.endsWithin && !facts.onlySettings;
  if (mayGoOn && session.status !== "I") session.noteBegunInText(true);
  if (!rules.dmlAdaptive) return;
  const { statement } = facts;
  if (statement.kind === "transaction") {
    noteDmlTransaction(session, statement.control);
    return;
  }
  if (!isRead(facts, rules)) {
    for (const table of facts.writtenTables) addDmlTable(session, table.name, rules);
  }
  if (!session.dmlTransaction) return;
  for (const name of changedBy(session, facts)) addDmlTable(session, name, rules);
  if (rules.dependentsOfFunction.size === 0) return;
  for (const called of facts.calledFunctions) {
    const dependent = rules.dependentsOfFunction.get(called.name.toLowerCase());
    if (dependent !== undefined) noteDmlTable(session, dependent);
  }
}

function noteDmlTable(session: RoutingSession, name: string): void {
  session.dmlTables = ownSet(session.dmlTables);
  session.dmlTables.add(name);
}

function noteDmlTransaction(session: RoutingSession, control: TransactionControl): void {
  switch (control.kind) {
    case "begin":
      session.dmlTransaction = true;
      if (session.begunOn === "none") session.dmlTables.clear();
      return;
    case "commit":
    case "rollback":
      session.dmlTransaction = control.chain;
      session.dmlTables.clear();
      return;
    case "rollback_to":
      // Pgpool-II forgets all writes here, but those before the savepoint are still valid.
      if (session.written !== "saved") session.dmlTables.clear();
      return;
    case "savepoint":
    case "release":
    case "two_phase":
      return;
  }
}

function addDmlTable(session: RoutingSession, name: string, rules: RoutingRules): void {
  const lower = name.toLowerCase();
  noteDmlTable(session, lower);
  if (!session.dmlTransaction) return;
  const dependent = rules.dependentsOfTable.get(lower);
  if (dependent !== undefined) noteDmlTable(session, dependent);
}

/**
 * Returns the tables whose changes are committed now. Call it after `noteSuccess`. `failed`: whether the
 * transaction had failed.
 */
export function takeCommitted(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  failed: boolean,
): readonly string[] {
  const changed = changedBy(session, facts);
  const functions = rules.dependentsOfFunction.size > 0 ? facts.calledFunctions : [];
  if (changed.length + functions.length > 0) session.changedTables = ownSet(session.changedTables);
  const { changedTables } = session;
  for (const name of changed) {
    changedTables.add(name);
    const dependent = rules.dependentsOfTable.get(name.toLowerCase());
    if (dependent !== undefined) changedTables.add(dependent);
  }
  for (const called of functions) {
    const dependent = rules.dependentsOfFunction.get(called.name.toLowerCase());
    if (dependent !== undefined) changedTables.add(dependent);
  }
  const { statement } = facts;
  const end = endOf(statement);
  const isEnd = end === "commit" || end === "rollback";
  if (changedTables.size === 0 || (session.status !== "I" && !isEnd)) return [];
  const undone = !facts.multiStatement && (end === "rollback" || failed);
  const committed = undone ? [] : [...changedTables];
  changedTables.clear();
  return committed;
}

function changedBy(session: RoutingSession, facts: StatementFacts): readonly string[] {
  const { statement } = facts;
  if (statement.kind !== "execute") return facts.changedTables;
  const executed = session.statements.known(statement.name);
  return [...facts.changedTables, ...(executed?.changedTables ?? [])];
}
