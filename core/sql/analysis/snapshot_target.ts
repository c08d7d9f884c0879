/** Where a SELECT must run while a standby has the only snapshot of its transaction. */
import type { StatementAnalysis } from "./analyze.ts";

/**
 * `both`: it changes a setting needed on the primary and on that standby. `neither`: it needs the
 * primary, but would read tables there with a second snapshot.
 */
export type SnapshotTarget = "standby" | "primary" | "both" | "neither";

/** Functions that a standby refuses, or that concern the session on the primary. */
const primaryOnly: ReadonlySet<string> = new Set([
  ...["pg_notify", "pg_listening_channels", "pg_notification_queue_usage", "currval", "lastval"],
  ...["pg_current_wal_lsn", "pg_current_wal_insert_lsn", "pg_current_wal_flush_lsn"],
]);

/** Other clients take their advisory locks on the primary. */
const advisoryLockFunction = /^pg_(?:try_)?advisory_/;

export function snapshotTarget(analysis: StatementAnalysis): SnapshotTarget {
  const target = targetOfEffects(analysis);
  const readsUserTable = analysis.readTables.some(({ name }) => !name.startsWith("pg_"));
  return target !== "standby" && readsUserTable ? "neither" : target;
}

function targetOfEffects(analysis: StatementAnalysis): SnapshotTarget {
  const {
    calledFunctions: called,
    stateLevel,
    nodeSettingScope,
    multiStatement,
    readTables,
    userFunctions,
  } = analysis;
  if (analysis.needsPrimary || called.some(({ name }) => advisoryLockFunction.test(name)))
    return "primary";
  const callsPrimaryOnly = called.some(({ name }) => primaryOnly.has(name));
  if (stateLevel === "state")
    return nodeSettingScope === "nothing" || multiStatement || callsPrimaryOnly
      ? "primary"
      : "both";
  const mayReadTables = readTables.length > 0 || userFunctions.length > 0;
  return callsPrimaryOnly && !mayReadTables ? "primary" : "standby";
}
