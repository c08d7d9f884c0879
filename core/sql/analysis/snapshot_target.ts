/** Where a SELECT must run while a standby has the only snapshot of its transaction. */
import type { StatementAnalysis } from "./analyze.ts";
import { primaryFunctions, showsServerState } from "./builtin_functions.ts";

/** `neither`: it needs the primary, but also the transaction's snapshot, time or settings. */
export type SnapshotTarget = "standby" | "primary" | "neither";

/** Functions that a standby refuses, or that concern the session on the primary. */
const primaryOnly: ReadonlySet<string> = new Set([
  ...["pg_notify", "pg_listening_channels", "pg_notification_queue_usage", "currval", "lastval"],
  ...["pg_current_wal_lsn", "pg_current_wal_insert_lsn", "pg_current_wal_flush_lsn"],
]);

/** Normally routed to the primary, but the server that has the snapshot can answer them too. */
const transactionInfoFunctions: ReadonlySet<string> = new Set([
  ...["pg_is_in_recovery", "pg_current_snapshot", "txid_current_snapshot"],
  ...["pg_current_xact_id_if_assigned", "txid_current_if_assigned"],
]);

/** Other clients take their advisory locks on the primary. */
const advisoryLockFunction = /^pg_(?:try_)?advisory_/;

export function snapshotTarget(analysis: StatementAnalysis): SnapshotTarget {
  const { readTables, calledFunctions, needsPrimary, usesTransactionTime, settingChanges } =
    analysis;
  if (settingChanges.some(({ isLocal }) => !isLocal)) return "neither";
  const needsBlock =
    usesTransactionTime ||
    settingChanges.length > 0 ||
    readTables.some(({ name }) => !name.startsWith("pg_"));
  if (!needsBlock) return needsPrimary || actsOnPrimary(analysis) ? "primary" : "standby";
  const isWrong = calledFunctions.some(({ name }) => isWrongOnStandby(name));
  return isWrong || actsOnPrimary(analysis) ? "neither" : "standby";
}

const isWrongOnStandby = (name: string): boolean =>
  showsServerState(name) || (primaryFunctions.has(name) && !transactionInfoFunctions.has(name));

function actsOnPrimary(analysis: StatementAnalysis): boolean {
  const { calledFunctions, stateLevel, nodeSettingScope, readTables, userFunctions } = analysis;
  if (calledFunctions.some(({ name }) => advisoryLockFunction.test(name))) return true;
  const callsPrimaryOnly = calledFunctions.some(({ name }) => primaryOnly.has(name));
  if (stateLevel === "state") return nodeSettingScope === "nothing" || callsPrimaryOnly;
  return callsPrimaryOnly && readTables.length + userFunctions.length === 0;
}
