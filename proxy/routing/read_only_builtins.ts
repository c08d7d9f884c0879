/**
 * Built-in functions that are volatile but read-only. In native replication they run on one node.
 * Transaction ids must come from the main node. OIDs differ between servers, but functions that
 * take names do not depend on them.
 */
import type { FunctionName } from "../../core/sql/analysis/analyze.ts";

/** Each server assigns transaction ids independently. */
const transactionFunctions: ReadonlySet<string> = new Set([
  ...["txid_current", "txid_current_if_assigned", "txid_current_snapshot", "txid_status"],
  ...["pg_current_xact_id", "pg_current_xact_id_if_assigned", "pg_current_snapshot"],
  ...["pg_xact_status", "pg_xact_commit_timestamp", "pg_xact_commit_timestamp_origin"],
]);

const objectFunctions: ReadonlySet<string> = new Set([
  ...["pg_partition_ancestors", "pg_partition_tree", "pg_sequence_last_value"],
  ...["pg_database_size", "pg_indexes_size", "pg_relation_size", "pg_table_size"],
  ...["pg_tablespace_size", "pg_total_relation_size", "pg_stat_have_stats"],
]);

const isBuiltIn = ({ schema }: FunctionName): boolean =>
  schema === undefined || schema === "pg_catalog";

export const isXidFunction = (called: FunctionName): boolean =>
  transactionFunctions.has(called.name) && isBuiltIn(called);

export const isReadOnlyBuiltIn = (called: FunctionName): boolean =>
  (transactionFunctions.has(called.name) || objectFunctions.has(called.name)) && isBuiltIn(called);
