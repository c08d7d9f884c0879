/**
 * A table version validates cached columns (table_columns.ts) and is cheaper to query. It does not
 * detect renaming a schema, or a function or type used in a default.
 */
import { inHex } from "../syntax/any_encoding.ts";
import type { RelationName } from "../syntax/parse_tree.ts";
import { nameLiteral } from "../syntax/quoting.ts";
import { tablesNamed } from "./table_columns.ts";

/** These settings affect how defaults and types are deparsed. */
const settings = inHex(
  "pg_catalog.concat(pg_catalog.current_schemas(false), pg_catalog.current_setting('DateStyle'), " +
    "pg_catalog.current_setting('IntervalStyle'))",
);

/**
 * Any change to a column or its default creates a new pg_attribute row version. Domain defaults are
 * in pg_type.
 */
const columnRows =
  "ARRAY(SELECT ROW(a.xmin, a.ctid, (SELECT t.xmin FROM pg_catalog.pg_type AS t " +
  "WHERE t.oid OPERATOR(pg_catalog.=) a.atttypid)) FROM pg_catalog.pg_attribute AS a " +
  "WHERE a.attrelid OPERATOR(pg_catalog.=) c.oid AND a.attnum OPERATOR(pg_catalog.>) 0)";

/** An SQL expression for the version in angle brackets. It is null when the session finds no such table. */
export function versionSql(table: RelationName): string {
  const isTarget = table.schema === undefined ? "pg_catalog.pg_table_is_visible(c.oid)" : "true";
  const resolved = `pg_catalog.max(pg_catalog.concat(c.oid, ${columnRows})) FILTER (WHERE ${isTarget})`;
  return (
    `(SELECT pg_catalog.concat('<', pg_catalog.count(*), ' ', ${resolved}, ${settings}, '>') ` +
    `${tablesNamed(table)} HAVING pg_catalog.bool_or(${isTarget}))`
  );
}

/** currtid2() follows the updates of a row with the latest snapshot, whatever the isolation level is. */
const isUpdated = (catalog: string, row: string): string =>
  `pg_catalog.currtid2('pg_catalog.${catalog}', ${row}.ctid) OPERATOR(pg_catalog.<>) ${row}.ctid`;

/** to_regclass() finds the table that the name means now, whatever the isolation level is. */
function currentOidSql({ schema, name }: RelationName): string {
  const parts = schema === undefined ? [name] : [schema, name];
  const quoted = parts.map((part) => `pg_catalog.quote_ident(${nameLiteral(part)})`);
  return `pg_catalog.to_regclass(pg_catalog.concat_ws('.', ${quoted.join(", ")}))::pg_catalog.oid`;
}

/** An SQL condition: this transaction has the lock that it takes when it creates the table or alters its columns. */
export const holdsExclusiveLockSql = (table: RelationName): string =>
  "EXISTS (SELECT 1 FROM pg_catalog.pg_locks AS l WHERE l.pid OPERATOR(pg_catalog.=) pg_catalog.pg_backend_pid() " +
  `AND l.mode OPERATOR(pg_catalog.=) 'AccessExclusiveLock' AND l.relation OPERATOR(pg_catalog.=) ${currentOidSql(table)})`;

/**
 * An SQL condition: another transaction has created or changed the table, or a domain of it, since this one's snapshot.
 * It is false for a temporary table.
 */
export function changedSinceSnapshotSql(table: RelationName): string {
  const currentOid = currentOidSql(table);
  const updates = [
    isUpdated("pg_class", "c"),
    isUpdated("pg_attribute", "a"),
    isUpdated("pg_type", "t"),
  ];
  const isChanged = `c.relpersistence OPERATOR(pg_catalog.<>) 't' AND (${updates.join(" OR ")})`;
  return (
    `COALESCE((SELECT pg_catalog.bool_or(${isChanged}) FROM pg_catalog.pg_class AS c ` +
    "JOIN pg_catalog.pg_attribute AS a ON a.attrelid OPERATOR(pg_catalog.=) c.oid " +
    "JOIN pg_catalog.pg_type AS t ON t.oid OPERATOR(pg_catalog.=) a.atttypid " +
    `WHERE c.oid OPERATOR(pg_catalog.=) ${currentOid}), ${currentOid} IS NOT NULL)`
  );
}

/** Splits off the optional version prefix. */
export function splitVersion(value: string): [version: string, rest: string] {
  const end = value.startsWith("<") ? value.indexOf(">") + 1 : 0;
  return [value.slice(0, end), value.slice(end)];
}
