/**
 * The version of a table tells whether an earlier answer about its columns (table_columns.ts) is still valid. A server finds the
 * version faster than the columns. It stays the same when a schema, or a function or type in a default, gets another name.
 */
import { inHex } from "./any_encoding.ts";
import type { RelationName } from "./parse_tree.ts";
import { tablesNamed } from "./table_columns.ts";

/** A server prints defaults and types by these settings. */
const settings = inHex(
  "pg_catalog.concat(pg_catalog.current_schemas(false), pg_catalog.current_setting('DateStyle'), " +
    "pg_catalog.current_setting('IntervalStyle'))",
);

/** Each change of a column, also of its default, makes a new row in pg_attribute. The default of a domain is in pg_type. */
const columnRows =
  "ARRAY(SELECT ROW(a.xmin, a.ctid, (SELECT t.xmin FROM pg_catalog.pg_type AS t " +
  "WHERE t.oid OPERATOR(pg_catalog.=) a.atttypid)) FROM pg_catalog.pg_attribute AS a " +
  "WHERE a.attrelid OPERATOR(pg_catalog.=) c.oid AND a.attnum OPERATOR(pg_catalog.>) 0)";

/** An SQL expression for the version in angle brackets. It is null when the session finds no such table. */
export function versionSql(table: RelationName): string {
  const isMeant = table.schema === undefined ? "pg_catalog.pg_table_is_visible(c.oid)" : "true";
  const meant = `pg_catalog.max(pg_catalog.concat(c.oid, ${columnRows})) FILTER (WHERE ${isMeant})`;
  return (
    `(SELECT pg_catalog.concat('<', pg_catalog.count(*), ' ', ${meant}, ${settings}, '>') ` +
    `${tablesNamed(table)} HAVING pg_catalog.bool_or(${isMeant}))`
  );
}

/** Separates a version, which may be missing, from the text behind it. */
export function splitVersion(value: string): [version: string, rest: string] {
  const end = value.startsWith("<") ? value.indexOf(">") + 1 : 0;
  return [value.slice(0, end), value.slice(end)];
}
