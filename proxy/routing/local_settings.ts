/**
 * PostgREST and similar frameworks start each read-only transaction with SET LOCAL or
 * set_config(…, true). If the standby runs these too, it can still serve the transaction's reads.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { isTransactionMode } from "../../core/sql/analysis/tree_scan.ts";
import type { ClientTransaction } from "./client_transaction.ts";
import type { RoutingRules } from "./rules.ts";

/** Whether the statement may run on all nodes of the transaction without counting as a write. */
export function mayBroadcastLocalSettings(
  analysis: StatementAnalysis,
  transaction: ClientTransaction,
  rules: RoutingRules,
): boolean {
  const { readOnlyTransaction, status, begunOn, mayLackBegin, isolation } = transaction;
  if (!readOnlyTransaction || status !== "T" || begunOn === "primary" || mayLackBegin) return false;
  if (isolation !== "read_committed" && isolation !== "unknown") return false;
  return rules.onWrite === "transaction" && !rules.replicates && onlySetsLocally(analysis);
}

/** Whether its only effect is to change transaction-local settings, identically on any node. */
export function onlySetsLocally(analysis: StatementAnalysis): boolean {
  const { statement, settingChanges, calledFunctions } = analysis;
  if (settingChanges.length === 0 || analysis.multiStatement) return false;
  if (settingChanges.some(({ isLocal, name = "" }) => !isLocal || isTransactionMode(name)))
    return false;
  if (statement.kind === "set") return analysis.destination === "both";
  // A value from a table, the clock or another function could differ between nodes.
  return (
    statement.kind === "select" &&
    analysis.cache.isCacheable &&
    analysis.readTables.length === 0 &&
    analysis.userFunctions.length === 0 &&
    calledFunctions.every(({ name }) => name === "set_config")
  );
}
