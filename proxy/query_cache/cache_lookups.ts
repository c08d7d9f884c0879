/**
 * The queries of the query cache for a session's settings, WAL positions and server processes, and their
 * result parsers. Names and operators are schema-qualified, so that user objects cannot shadow them.
 */

import { snapshotSql } from "../../core/failover/servers/fence_positions.ts";
import {
  parseWalPosition,
  primaryTimelineSql,
  standbyTimelineSql,
} from "../../core/failover/servers/timeline.ts";
import { EQUALS } from "../catalog/lookups/catalog_sql.ts";
import type { CacheLookup } from "../routing/catalog_lookups.ts";
import type { Progress } from "./standby_progress.ts";

/** The `pids` missing from the result of a `processes` lookup. */
export function exitedProcesses(
  pids: readonly number[],
  result: string | null | undefined,
): readonly number[] {
  if (result === undefined) return [];
  const running = result?.split(",").map(Number) ?? [];
  return pids.filter((pid) => !running.includes(pid));
}

/**
 * The part of the cache key for the session's user and settings; undefined when its results cannot be
 * cached.
 */
export function settingsKey(result: string | null | undefined): string | undefined {
  const [encoding, key] = (result ?? "").split(" ");
  // With another encoding names could not be compared.
  return encoding === "UTF8" && key !== undefined && key.length > 0 ? key : undefined;
}

/** A SELECT with one column per lookup, in order. */
export const cacheSql = (lookups: readonly CacheLookup[]): string =>
  `SELECT ${lookups.map(expressionOf).join(", ")}`;

/** NULL if the transaction may have an old snapshot. */
const latestXmaxSql =
  `CASE WHEN pg_catalog.current_setting('transaction_isolation') ${EQUALS} 'read committed' ` +
  `THEN pg_catalog.txid_snapshot_xmax(${snapshotSql}) END`;

/** Parses the result of a `position` or `replayed` lookup. */
export function parseProgress(result: string | null | undefined): Progress | undefined {
  const position = parseWalPosition(result);
  const xid = result?.split(" ")[2];
  return position && { ...position, xid: xid ? BigInt(xid) : undefined };
}

function expressionOf(lookup: CacheLookup): string {
  switch (lookup.kind) {
    case "settings":
      return settingsSql;
    case "position":
      return (
        "CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL " +
        `ELSE pg_catalog.concat_ws(' ', pg_catalog.pg_current_wal_insert_lsn(), ${primaryTimelineSql}, ` +
        `${latestXmaxSql}) END`
      );
    case "replayed":
      return `pg_catalog.concat(pg_catalog.pg_last_wal_replay_lsn(), ' ', ${standbyTimelineSql}, ' ', pg_catalog.txid_snapshot_xmin(${snapshotSql}))`;
    case "processes":
      // A transaction keeps its first view of pg_stat_activity, which lacks later processes.
      return (
        "CASE WHEN pg_catalog.pg_stat_clear_snapshot() IS NOT NULL THEN " +
        "(SELECT pg_catalog.string_agg(a.pid::pg_catalog.text, ',') " +
        "FROM pg_catalog.pg_stat_activity AS a WHERE a.pid " +
        `OPERATOR(pg_catalog.=) ANY ('{${lookup.pids.join()}}'::pg_catalog.int4[])) END`
      );
  }
}

/** Settings that do not affect results, such as timeouts. */
const ignoredSettings = [
  ...["application_name", "client_min_messages", "statement_timeout", "lock_timeout"],
  ...["idle_in_transaction_session_timeout", "idle_session_timeout", "transaction_timeout"],
  ...["transaction_isolation", "transaction_read_only", "transaction_deferrable"],
  ...["default_transaction_isolation", "default_transaction_read_only", "track_activities"],
];

/** All settings of the session that differ from PostgreSQL's defaults. Some users may not read the view pg_settings. */
const settingsSql =
  "(SELECT pg_catalog.concat(pg_catalog.pg_client_encoding(), ' ', pg_catalog.md5(" +
  "pg_catalog.concat_ws(pg_catalog.chr(1), CURRENT_USER, SESSION_USER, " +
  "pg_catalog.string_agg(pg_catalog.concat(s.name, '=', s.setting), pg_catalog.chr(1) ORDER BY s.name)))) " +
  `FROM pg_catalog.pg_show_all_settings() AS s WHERE s.context ${EQUALS} ANY ('{user,superuser}'::pg_catalog.text[]) ` +
  "AND s.source OPERATOR(pg_catalog.<>) 'default' " +
  `AND s.name OPERATOR(pg_catalog.<>) ALL ('{${ignoredSettings.join()}}'::pg_catalog.text[]))`;
