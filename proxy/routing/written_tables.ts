/**
 * The tables that a session has written: those of its transaction for dml_adaptive, and those that are
 * committed for dml_adaptive_global.
 */
import { emptySet, writableSet } from "../../core/base/shared_empty.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { transactionEndOf } from "../../core/sql/analysis/transaction_end.ts";
import type { RoutingRules } from "./rules.ts";
import { isRead, type RoutingSession } from "./session_routing.ts";

/**
 * Call when each statement is sent, as dml_adaptive also counts failed writes, and again after the
 * response, which may be the first sign that the statement ran in a transaction.
 */
export function recordWrittenTables(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
): void {
  if (!rules.dmlAdaptive || session.status === "I") return;
  const named = isRead(analysis, rules) ? [] : analysis.writtenTables;
  const tables = [...named.map(({ name }) => name), ...changedBy(session, analysis)];
  for (const name of withDependents(tables, analysis, rules)) {
    session.dmlTables = writableSet(session.dmlTables);
    session.dmlTables.add(name.toLowerCase());
  }
}

/**
 * Returns the tables that a COMMIT in the query may have committed. Call after `recordSuccess`.
 * `failed`: the transaction had failed. Implicit transactions are handled by `takeChanged`.
 */
export function takeCommitted(
  session: RoutingSession,
  analysis: StatementAnalysis,
  rules: RoutingRules,
  failed: boolean,
): readonly string[] {
  for (const name of withDependents(changedBy(session, analysis), analysis, rules)) {
    session.changedTables = writableSet(session.changedTables);
    session.changedTables.add(name);
  }
  // Some of the changes may belong to the next transaction, so all count again at its end.
  if (analysis.multiStatement)
    return analysis.containsTransactionEnd ? [...session.changedTables] : [];
  const end = transactionEndOf(analysis.statement);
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

function changedBy({ statements }: RoutingSession, analysis: StatementAnalysis): readonly string[] {
  const executed = analysis.executed.flatMap(
    (name) => statements.infoOf(name)?.changedTables ?? [],
  );
  return [...analysis.changedTables, ...executed];
}

/** Adds what dml_adaptive_object_relationship_list ties to these tables, and to the functions of the statement. */
function withDependents(
  tables: readonly string[],
  { calledFunctions }: StatementAnalysis,
  { dependentsOfTable, dependentsOfFunction }: RoutingRules,
): readonly string[] {
  return [
    ...tables,
    ...tables.flatMap((name) => dependentsOfTable.get(name.toLowerCase()) ?? []),
    ...calledFunctions.flatMap(({ name }) => dependentsOfFunction.get(name.toLowerCase()) ?? []),
  ];
}
