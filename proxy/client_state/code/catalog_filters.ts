/** SQL fragments for the queries that read stored code. */
import { SET_READ_COMMITTED } from "../settings/session_settings.ts";

export type Row = readonly (string | undefined)[];
/** Runs a catalog query and returns its rows. */
export type CatalogQuery = (sql: string) => Promise<readonly Row[]>;

/**
 * Must precede each query, and returns one row. The search_path keeps user-defined operators from
 * shadowing built-in ones. JIT would cost more than it saves.
 */
export const catalogPreamble = (timeoutMs: number): string =>
  `${SET_READ_COMMITTED}; SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL statement_timeout = ${timeoutMs};
  SELECT CASE WHEN current_setting('jit', true) IS NOT NULL THEN set_config('jit', 'off', true) END;`;

/** The OIDs of the objects that initdb creates end below 16384. */
export const isUserObject = "oid >= 16384";

export const isPermanentSchema = (oid: string): string =>
  `${oid} NOT IN (SELECT oid FROM pg_namespace WHERE nspname ~ '^pg_temp_')`;

/** True for 0, which stands for no relation. */
export const isPermanentRelation = (oid: string): string =>
  `(SELECT relpersistence FROM pg_class WHERE pg_class.oid = ${oid}) IS DISTINCT FROM 't'`;

export const isInExtension = (catalog: string, oid: string): string =>
  `EXISTS (SELECT FROM pg_depend WHERE classid = '${catalog}'::regclass AND objid = ${oid} AND deptype = 'e')`;

/** Makes a value independent of the client encoding. */
export const asAscii = (value: string): string => `regexp_replace(${value}, '[^ -~]', '?', 'g')`;

/** Names that would need encoding conversion share the key "". PostgreSQL truncates names at 63 bytes. */
export const nameKey = (name: string): string =>
  /^[ -~]+$/.test(name.slice(0, 63)) ? name.slice(0, 63) : "";
export const nameKeySql = (column: string): string =>
  `CASE WHEN ${column} ~ '^[ -~]+$' THEN ${column}::text ELSE '' END`;
