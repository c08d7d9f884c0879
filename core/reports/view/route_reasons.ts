/**
 * Routing reasons as shown in the log, `SHOW pool_route_stats` and `PGPOOL EXPLAIN ROUTE`, with
 * descriptions for operators.
 */

import type { KindReason } from "../../sql/analysis/analyze.ts";

/** Why a statement goes to a node. A `KindReason` depends on the statement type alone. */
export type RouteReason =
  | KindReason
  | "raw_mode"
  | "load_balanced"
  | "no_standby"
  | "target_primary"
  | "target_standby"
  | "load_balance_off"
  | "not_a_read"
  | "old_protocol"
  | "multi_statement"
  | "segment"
  | "wrote_earlier"
  | "wrote_in_transaction"
  | "failed_transaction"
  | "serializable"
  | "system_catalog"
  | "unreadable_catalogs"
  | "temporary_table"
  | "unlogged_table"
  | "sequence"
  | "asks_session"
  | "set_on_primary"
  | "query_pattern"
  | "writing_function"
  | "dml_adaptive"
  | "written_lately"
  | "cold_start"
  | "delayed"
  | "not_replayed"
  | "other_standby"
  | "retried"
  | "faster_on_primary"
  | "unknown_statement"
  | "prepared_again"
  | "replicated"
  | "unclean_stop"
  | "transaction_id"
  | "backend_pid"
  | "primary_only"
  | "one_snapshot"
  | "open_on_primary"
  | "read_write_transaction"
  | "exclusive_lock"
  | "transaction_time"
  | "different_settings"
  | "custom_setting"
  | "unverified_standby";

/** Why pgpool responds without a server. */
export type ProxyReason = "show_pool" | "pgpool_command" | "failed_transaction";

/** The key order determines the order of output rows and columns. */
export const REASON_TEXTS: { readonly [R in RouteReason | ProxyReason]: string } = {
  load_balanced: "It is read-only and goes to the load balance node.",
  read: "It is read-only.",
  write: "It writes.",
  row_lock: "It locks rows, which only the primary can do.",
  select_into: "SELECT INTO creates a table.",
  writing_with: "It has a data-modifying WITH clause.",
  explain: "EXPLAIN shows the plan of the primary.",
  copy_in: "COPY writes data or accesses a server file.",
  cursor: "Cursors run on the primary.",
  notification: "LISTEN, UNLISTEN and NOTIFY work on the primary only.",
  table_lock: "LOCK runs on the primary.",
  two_phase: "Two-phase commit runs on the primary.",
  utility: "It is a utility command that may write.",
  unparsable: "It could not be parsed, so it is treated as a write.",
  not_analysed:
    "It is treated as a write: it is too long to analyze, has over 500 consecutive operator characters or comments, or uses legacy string escapes.",
  serializable_setting: "A standby cannot run serializable transactions.",
  read_write_setting: "A standby cannot run read-write transactions.",
  session_setting: "It changes a setting, which a standby gets before its next read.",
  transaction_control: "It goes to the server that has the transaction block.",
  prepared_statement: "It is routed like the prepared statement that it refers to.",
  pgpool_command: "It is a PGPOOL command, which pgpool handles in the simple protocol only.",
  show_pool: "pgpool handles it without a server.",
  raw_mode: "In raw mode everything goes to the first node that is up.",
  load_balance_off: "Load balancing is disabled.",
  not_a_read:
    "It is not eligible for load balancing. If it starts with a comment or whitespace, check allow_sql_comments and ignore_leading_white_space.",
  old_protocol: "The client uses a protocol version older than 3.",
  multi_statement: "The query string has multiple statements, any of which may write.",
  segment:
    "Earlier messages have run on the primary, and all messages up to a Sync are one transaction.",
  wrote_earlier: "It follows a write in the same session.",
  wrote_in_transaction:
    "It follows a write in the same transaction, which is visible only on the primary.",
  failed_transaction: "The transaction is aborted; statements are rejected until it ends.",
  serializable: "The isolation level is serializable, which standbys do not support.",
  system_catalog: "It reads a system catalog.",
  temporary_table: "It reads a temporary table, which only the primary has.",
  unlogged_table: "It reads an unlogged table, which only the primary has.",
  sequence: "It reads a sequence, whose value on a standby can be ahead of the primary's.",
  asks_session: "It reads session state that exists only on the primary.",
  set_on_primary:
    "Only the primary has a setting: it is uncommitted, or was made by a function, set_config() or a multi-statement query.",
  query_pattern: "It matches primary_routing_query_pattern_list.",
  writing_function: "It calls a function that may write.",
  dml_adaptive: "It reads a table that the transaction has written.",
  written_lately: "It reads a recently modified table, which may be stale on standbys.",
  cold_start: "pgpool has just started and has no record of recent writes.",
  not_replayed:
    "The load balance node is not known to have replayed the WAL that this read requires.",
  other_standby:
    "This standby has replayed the required WAL, and the load balance node may not have.",
  delayed: "The load balance node exceeds the replication delay threshold.",
  unknown_statement: "The prepared statement is unknown.",
  prepared_again:
    "The node where it was prepared is not eligible, so it is prepared again on the primary.",
  replicated: "It is replicated to all nodes.",
  transaction_id: "It uses transaction IDs, which are local to each server.",
  backend_pid: "It refers to a backend process on this node.",
  snapshot_setting: "An exported snapshot can be imported only on the primary.",
  one_snapshot: "The transaction uses a single snapshot, so it stays on the primary or main node.",
  primary_only: "It works correctly only on the primary.",
  open_on_primary:
    "It must run in its transaction block, which has an open portal or table locks on the primary.",
  exclusive_lock:
    "The transaction may hold an ACCESS EXCLUSIVE lock, for which the read would wait on a standby.",
  unreadable_catalogs: "The catalog lookup for its tables failed or is not permitted.",
  no_standby: "It is read-only, but no standby is available to the session.",
  target_primary: "The database has target=primary in pools_file.",
  target_standby: "The database has target=standby in pools_file.",
  read_write_transaction:
    "It is in a transaction block that was not declared READ ONLY at its start.",
  faster_on_primary: "It has recently taken less time than the two round trips of a WAL fence.",
  retried: "It failed on a standby, or wrote in a lazy block, and was retried on the primary.",
  unclean_stop:
    "The nodes may differ after an unclean stop, so reads use the main node until the nodes are compared (pgpool doctor --compare) or recovered.",
  transaction_time:
    "It may use the start time of its transaction block, as now() does, so the block must stay on the primary.",
  different_settings:
    "The standby differs from the primary in a setting that affects results, such as TimeZone.",
  custom_setting:
    "It may read a custom setting that differs on a standby, or has not been compared yet.",
  unverified_standby:
    "A server has changed or restarted, and the standby is not yet known to replicate the primary.",
};

/** All reasons in the order of the table. */
export const routeReasons = Object.keys(REASON_TEXTS) as readonly (RouteReason | ProxyReason)[];

/** The index of each reason in `routeReasons`, for counters. */
export const REASON_INDEX = Object.fromEntries(
  routeReasons.map((reason, index) => [reason, index]),
) as { readonly [R in RouteReason | ProxyReason]: number };

/** Explains why a statement used the primary. */
export const primaryReasonText = (why: RouteReason): string =>
  why === "load_balanced"
    ? "Load balancing selected the primary: by weight, by a redirect list, or as the only node."
    : REASON_TEXTS[why];

/** Whether nothing in the statement or its transaction requires the primary. */
export const isBalanced = (why: RouteReason): boolean =>
  why === "load_balanced" || why === "no_standby" || why === "faster_on_primary";

/** Whether read_consistency diverted the read from the load balance node. */
export const isDiverted = (why: RouteReason): boolean =>
  why === "not_replayed" || why === "other_standby" || why === "faster_on_primary";
