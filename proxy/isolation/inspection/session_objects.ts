/** Queries the backend-local objects that pin a connection or must be removed from it. */
import { catalogOid, EQUALS } from "../../catalog/lookups/catalog_sql.ts";
import type { PinReason } from "../pin_reason.ts";

export type SessionObjects = {
  /** Whether the server's process has ever had a temporary object. */
  readonly temporarySchema: boolean;
  readonly temporary: boolean;
  readonly channels: boolean;
  readonly locks: boolean;
  readonly cursors: boolean;
  /** The number of prepared statements. */
  readonly statements: number;
  /** Whether SQL PREPARE created any of them. */
  readonly bySql: boolean;
};

const hasTemporarySchemaSql = "pg_catalog.pg_my_temp_schema() OPERATOR(pg_catalog.<>) '0'";

export const hasLocksSql = `EXISTS (SELECT FROM pg_catalog.pg_locks
  WHERE locktype ${EQUALS} 'advisory' AND pid ${EQUALS} pg_catalog.pg_backend_pid())`;

/** Arguments for json_build_object() that yield `SessionObjects`. `readsLocks` is an SQL condition. */
export const sessionObjectFields = (readsLocks = "true"): string =>
  [
    `'temporarySchema', ${hasTemporarySchemaSql}`,
    `'temporary', ${hasTemporarySchemaSql} AND EXISTS (SELECT FROM pg_catalog.pg_depend
     WHERE refclassid ${EQUALS} ${catalogOid("pg_namespace")} AND refobjid ${EQUALS} pg_catalog.pg_my_temp_schema())`,
    "'channels', EXISTS (SELECT pg_catalog.pg_listening_channels())",
    `'locks', ${readsLocks} AND ${hasLocksSql}`,
    "'cursors', EXISTS (SELECT FROM pg_catalog.pg_cursors WHERE is_holdable)",
    "'statements', (SELECT pg_catalog.count(*) FROM pg_catalog.pg_prepared_statements)",
    "'bySql', EXISTS (SELECT FROM pg_catalog.pg_prepared_statements WHERE from_sql)",
  ].join(", ");

export function pinReasonOf({
  temporary,
  channels,
  locks,
  cursors,
}: SessionObjects): PinReason | undefined {
  if (temporary) return "temporary_objects";
  if (cursors) return "holdable_cursor";
  if (channels) return locks ? "channels_and_locks" : "only_channels";
  return locks ? "only_locks" : undefined;
}
