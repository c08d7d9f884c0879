/**
 * The statements whose only effect ends with their transaction, and is the same on any server. A
 * block that has run only these can be replayed elsewhere.
 */

import type { StatementAnalysis } from "../../core/sql/analysis/statement_analysis.ts";
import { isBegin, transactionEndOf } from "../../core/sql/analysis/transaction_end.ts";
import { isTransactionMode } from "../../core/sql/analysis/tree_scan.ts";
import type { ClientTransaction } from "../transaction/client_transaction.ts";
import type { RoutingRules } from "./rules.ts";

/** pgpool depends on the session's values to read SQL and to enforce timeouts. A seed outlives its block. */
const unreplayableSettings: ReadonlySet<string> = new Set([
  ...["client_encoding", "standard_conforming_strings"],
  ...["idle_in_transaction_session_timeout", "transaction_timeout"],
  "seed",
]);

/** Local settings, savepoints and SET TRANSACTION. */
export function isReplayable(analysis: StatementAnalysis, transaction: ClientTransaction): boolean {
  const { statement, multiStatement, destination } = analysis;
  if (multiStatement) return false;
  if (statement.kind === "transaction")
    return transactionEndOf(statement) === "none" && !isBegin(statement);
  if (isSetTransaction(analysis)) return destination === "both";
  // Above READ COMMITTED, set_config() takes the transaction's snapshot.
  if (statement.kind === "select" && transaction.isolation !== "read_committed") return false;
  return (
    onlySetsLocally(analysis) &&
    !analysis.settingChanges.some(({ name = "" }) => unreplayableSettings.has(name))
  );
}

export const isSetTransaction = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "set" && statement.name === "transaction";

/** Settings that only the primary can repeat, since they outlive their block or take its snapshot. */
export const isReplayableOnPrimary = (analysis: StatementAnalysis): boolean =>
  onlySets(analysis) &&
  analysis.settingChanges.every(
    ({ name = "", to }) =>
      to === "value" && !unreplayableSettings.has(name) && name !== "session_authorization",
  );

/** A SELECT whose settings could get other values if it ran again, as from a table. */
export const computesSettings = (analysis: StatementAnalysis): boolean =>
  analysis.statement.kind === "select" && analysis.settingChanges.length > 0 && !onlySets(analysis);

export const onlySetsLocally = (analysis: StatementAnalysis): boolean =>
  onlySets(analysis) && analysis.settingChanges.every(({ isLocal }) => isLocal);

/** SET, or a SELECT of only set_config() with constants or parameters. */
function onlySets(analysis: StatementAnalysis): boolean {
  const { statement, settingChanges, calledFunctions } = analysis;
  if (settingChanges.length === 0 || analysis.multiStatement) return false;
  if (settingChanges.some(({ name = "" }) => isTransactionMode(name))) return false;
  if (statement.kind === "set") return analysis.destination === "both";
  // A value from a table, the clock or another function could differ between nodes.
  return (
    statement.kind === "select" &&
    analysis.cache.isCacheable &&
    analysis.readTables.length === 0 &&
    analysis.userFunctions.length === 0 &&
    !analysis.usesCurrentTime &&
    calledFunctions.every(({ name }) => name === "set_config") &&
    analysis.cache.functions.every(({ name }) => name === "set_config")
  );
}

/**
 * PostgREST and similar frameworks start each transaction with local settings. In a block that is
 * read-only or lazy, these do not count as writes.
 */
export const exemptsLocalSettings = (
  { block, readOnlyTransaction }: ClientTransaction,
  { onWrite }: RoutingRules,
): boolean =>
  onWrite !== "always" &&
  onWrite !== "trans_transaction" &&
  (block.isLazy || (block.isMovable && readOnlyTransaction));
