/**
 * The tables that a session has written: those of its transaction for dml_adaptive, and those that are
 * committed for dml_adaptive_global.
 */
import { emptySet, ownSet } from "../../core/base/shared_empty.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { endOf } from "../../core/sql/analysis/transaction_end.ts";
import type { RoutingRules } from "./rules.ts";
import { isRead, type RoutingSession } from "./session_routing.ts";

/**
 * Call when each statement is sent, as dml_adaptive also counts failed writes. A transaction that
 * follows COMMIT or ROLLBACK within a query string exists only on the primary.
 */
export function noteSent(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
): void {
  const mayGoOn = facts.endsWithin && !facts.onlySettings;
  if (mayGoOn && session.status !== "I") session.noteBegunInText(true);
  noteWrittenTables(session, facts, rules);
}

/**
 * Call again after the response, which may be the first sign that the statement ran in a
 * transaction.
 */
export function noteWrittenTables(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
): void {
  if (!rules.dmlAdaptive || session.status === "I") return;
  const named = isRead(facts, rules) ? [] : facts.writtenTables;
  const tables = [...named.map(({ name }) => name), ...changedBy(session, facts)];
  for (const name of withDependents(tables, facts, rules)) {
    session.dmlTables = ownSet(session.dmlTables);
    session.dmlTables.add(name.toLowerCase());
  }
}

/**
 * Returns the tables that a COMMIT in the query may have committed. Call after `recordSuccess`.
 * `failed`: the transaction had failed. Implicit transactions are handled by `takeChanged`.
 */
export function takeCommitted(
  session: RoutingSession,
  facts: StatementFacts,
  rules: RoutingRules,
  failed: boolean,
): readonly string[] {
  for (const name of withDependents(changedBy(session, facts), facts, rules)) {
    session.changedTables = ownSet(session.changedTables);
    session.changedTables.add(name);
  }
  // Some of the changes may belong to the next transaction, so all count again at its end.
  if (facts.multiStatement) return facts.endsWithin ? [...session.changedTables] : [];
  const end = endOf(facts.statement);
  if (end !== "commit" && end !== "rollback") return [];
  const changed = takeChanged(session);
  return end === "rollback" || failed ? [] : changed;
}

/** Returns and clears the tables changed by the transaction that just ended. */
export function takeChanged(session: RoutingSession): readonly string[] {
  const changed = [...session.changedTables];
  session.changedTables = emptySet;
  return changed;
}

function changedBy({ statements }: RoutingSession, facts: StatementFacts): readonly string[] {
  const executed = facts.executed.flatMap((name) => statements.known(name)?.changedTables ?? []);
  return [...facts.changedTables, ...executed];
}

/** Adds what dml_adaptive_object_relationship_list ties to these tables, and to the functions of the statement. */
function withDependents(
  tables: readonly string[],
  { calledFunctions }: StatementFacts,
  { dependentsOfTable, dependentsOfFunction }: RoutingRules,
): readonly string[] {
  return [
    ...tables,
    ...tables.flatMap((name) => dependentsOfTable.get(name.toLowerCase()) ?? []),
    ...calledFunctions.flatMap(({ name }) => dependentsOfFunction.get(name.toLowerCase()) ?? []),
  ];
}
