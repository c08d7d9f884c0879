/**
 * Properties of built-in functions that pg_proc lacks. Volatility is not enough: volatile functions
 * may be read-only, and some stable ones fail on a standby.
 */

/**
 * Functions that a standby refuses, or whose result on the primary is different. pg_proc calls some of them
 * stable or immutable.
 */
export const primaryFunctions: ReadonlySet<string> = new Set([
  ...["pg_is_in_recovery", "pg_show_all_settings"],
  ...["txid_current", "txid_current_if_assigned", "txid_current_snapshot", "txid_status"],
  ...["pg_current_xact_id", "pg_current_xact_id_if_assigned", "pg_current_snapshot"],
  ...["pg_xact_status", "pg_walfile_name", "pg_walfile_name_offset", "pg_xlogfile_name"],
  ...["pg_xlogfile_name_offset", "pg_replication_origin_oid"],
  // These read all tables, including unlogged ones.
  ...["database_to_xml", "database_to_xml_and_xmlschema"],
  ...["schema_to_xml", "schema_to_xml_and_xmlschema"],
]);

const functionsOfSystemViews: ReadonlySet<string> = new Set([
  "pg_get_replication_slots",
  "pg_cursor",
  "pg_prepared_statement",
]);

/** Whether this stable function backs a system view with per-server or per-process rows. */
export const showsServerState = (name: string): boolean =>
  name.startsWith("pg_stat_get_") || functionsOfSystemViews.has(name);

/** Functions that use the transaction's start time. age() does so if it has one argument. */
export const transactionTimeFunctions: ReadonlySet<string> = new Set([
  "now",
  "transaction_timestamp",
  "age",
]);

/** Functions that use session state: locks, settings, snapshots or sequence values. */
export const statefulFunctions: ReadonlySet<string> = new Set([
  ...["pg_advisory_lock", "pg_advisory_lock_shared", "pg_advisory_unlock"],
  ...["pg_advisory_unlock_shared", "pg_advisory_unlock_all", "pg_try_advisory_lock"],
  ...["pg_try_advisory_lock_shared", "pg_advisory_xact_lock", "pg_advisory_xact_lock_shared"],
  ...["pg_try_advisory_xact_lock", "pg_try_advisory_xact_lock_shared", "set_config", "setseed"],
  ...["pg_export_snapshot", "nextval", "setval", "currval", "lastval"],
]);

/** These create backend state that pgpool cannot query and DISCARD ALL does not reset. */
export const pinningFunctions: readonly string[] = [
  ...["dblink_connect", "dblink_connect_u", "pg_backup_start", "pg_start_backup"],
  ...["pg_replication_origin_session_setup"],
  ...["pg_create_physical_replication_slot", "pg_create_logical_replication_slot"], // the slot may be temporary
  ...["pg_copy_physical_replication_slot", "pg_copy_logical_replication_slot"],
];

export const findPinningFunction = (
  called: readonly { readonly name: string }[],
): string | undefined => called.find(({ name }) => pinningFunctions.includes(name))?.name;

/** Volatile functions that can run on any server and have no effect on it. */
export const sideEffectFreeFunctions: ReadonlySet<string> = new Set([
  ...["random", "random_normal", "clock_timestamp", "timeofday", "gen_random_uuid", "uuidv4"],
  ...["uuidv7", "pg_sleep", "pg_sleep_for", "pg_sleep_until", "current_query", "array_sample"],
  ...["array_shuffle", "pg_database_size", "pg_indexes_size", "pg_relation_size", "pg_table_size"],
  ...["pg_tablespace_size", "pg_total_relation_size", "pg_partition_ancestors"],
  ...["pg_partition_tree", "pg_jit_available"],
]);

const monitoringFunctions: ReadonlySet<string> = new Set([
  ...["pg_current_wal_lsn", "pg_current_wal_insert_lsn", "pg_current_wal_flush_lsn"],
  ...["pg_last_wal_receive_lsn", "pg_last_wal_replay_lsn", "pg_last_xact_replay_timestamp"],
  ...["pg_last_committed_xact", "pg_is_wal_replay_paused", "pg_get_wal_replay_pause_state"],
  ...["pg_xact_commit_timestamp", "pg_blocking_pids", "pg_safe_snapshot_blocking_pids"],
  ...["pg_notification_queue_usage", "pg_sequence_last_value", "pg_control_checkpoint"],
  ...["pg_control_init", "pg_control_recovery", "pg_control_system", "pg_current_logfile"],
  ...["pg_ls_waldir", "pg_ls_logdir", "pg_stat_clear_snapshot", "pg_stat_force_next_flush"],
  ...["pg_cancel_backend", "pg_terminate_backend", "pg_notify", "pg_reload_conf"],
]);

/** Whether the function of this name changes no table. For others the catalog is read. */
export const changesNoTable = (name: string): boolean =>
  monitoringFunctions.has(name) ||
  sideEffectFreeFunctions.has(name) ||
  statefulFunctions.has(name) ||
  primaryFunctions.has(name);

/** Volatile functions that run SQL from an argument, or write to the catalogs. */
export const writingFunctions: readonly string[] = [
  ...["query_to_xml", "query_to_xmlschema", "query_to_xml_and_xmlschema", "cursor_to_xml"],
  ...["cursor_to_xmlschema", "ts_stat", "ts_rewrite", "pg_import_system_collations"],
  ...["binary_upgrade_create_empty_extension", "pg_extension_config_dump"],
];
