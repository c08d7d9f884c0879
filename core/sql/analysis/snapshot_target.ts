/** Where a SELECT must run while a standby has the only snapshot of its transaction. */
import type { StatementAnalysis } from "./analyze.ts";
import { primaryFunctions, showsServerState } from "./builtin_functions.ts";
import type { SettingChange } from "./tree_scan.ts";

/**
 * `both`: it changes a setting needed on the primary and on that standby. `neither`: it needs the
 * primary, but would get a second snapshot or transaction time there.
 */
export type SnapshotTarget = "standby" | "primary" | "both" | "neither";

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
  const { readTables, calledFunctions, needsPrimary, usesTransactionTime } = analysis;
  if (!usesTransactionTime && readTables.every(({ name }) => name.startsWith("pg_")))
    return needsPrimary ? "primary" : targetOfEffects(analysis);
  if (calledFunctions.some(({ name }) => isWrongOnStandby(name))) return "neither";
  const target = targetOfEffects(analysis);
  if (target === "both" && analysis.settingChanges.every(isLocalCustomSetting)) return "standby";
  return target === "standby" ? "standby" : "neither";
}

/** The primary can do without it: it ends with the transaction and has no effect on the server. */
const isLocalCustomSetting = ({ isLocal, name }: SettingChange): boolean =>
  isLocal && name?.includes(".") === true;

const isWrongOnStandby = (name: string): boolean =>
  showsServerState(name) || (primaryFunctions.has(name) && !transactionInfoFunctions.has(name));

function targetOfEffects(analysis: StatementAnalysis): SnapshotTarget {
  const {
    calledFunctions: called,
    stateLevel,
    nodeSettingScope,
    multiStatement,
    readTables,
    userFunctions,
  } = analysis;
  if (called.some(({ name }) => advisoryLockFunction.test(name))) return "primary";
  const callsPrimaryOnly = called.some(({ name }) => primaryOnly.has(name));
  if (stateLevel === "state")
    return nodeSettingScope === "nothing" || multiStatement || callsPrimaryOnly
      ? "primary"
      : "both";
  const mayReadTables = readTables.length > 0 || userFunctions.length > 0;
  return callsPrimaryOnly && !mayReadTables ? "primary" : "standby";
}
