/**
 * Table metadata that native replication needs before an INSERT: which defaults differ between
 * nodes, and whether a sequence is used. Read from the main node's catalogs and cached.
 */

import { UTF8 } from "../../wire/encodings.ts";
import { allowsEscapes, fromHex, inHexIf, withUnicodeEscapes } from "../syntax/any_encoding.ts";
import type { RelationName } from "../syntax/parse_tree.ts";
import { nameLiteral, quoteName } from "../syntax/quoting.ts";
import {
  DEFAULT_TREE,
  type DeparseContext,
  deparseContextSql,
  dependsOnSettings,
  toPortableSql,
} from "./default_expression.ts";
import type { WrittenTable } from "./written_table.ts";

export type Column = {
  readonly name: string;
  /** The result of `format_type`, which can be used in a CAST. */
  readonly type: string;
  /** The same for the type on which a domain is based. */
  readonly baseType?: string | undefined;
  /** For a column with a default: see `BUILT_IN_TYPE`. */
  readonly builtInType?: string | undefined;
  readonly typeOid?: number | undefined;
  /** The type's letter in pg_type.typcategory: `D` for dates and times, `S` for strings. */
  readonly category: string;
  /** The default expression, if it depends on the current time. */
  readonly timeDefault: string | undefined;
};

export type TableColumns = {
  /** The columns in order, without dropped ones. */
  readonly columns: readonly Column[];
  /** A default takes the next value of a sequence, or a column is an identity. */
  readonly serial: boolean;
  /** `"schema"."table"`, for LOCK and to_regclass. */
  readonly qualified: string;
  /** pgpool_catalog.insert_lock exists in this database (core/sql/rewrite/insert_lock.ts). */
  readonly hasLockTable: boolean;
  /** The texts here are Unicode, but the session's encoding is not. */
  readonly needsEscapes?: boolean | undefined;
  /** The name in `columns` for each of the statement's `encodedNames`. */
  readonly resolvedNames?: ReadonlyMap<string, string> | undefined;
};

/**
 * Required for SQL that contains the table name or a column name. Types and defaults are already
 * escaped.
 */
export const sqlFor = (table: Pick<TableColumns, "needsEscapes">, sql: string): string =>
  table.needsEscapes === true ? withUnicodeEscapes(sql) : sql;

export const resolveName = (table: TableColumns, written: string): string =>
  table.resolvedNames?.get(written) ?? written;

/** The value for a table that does not exist. */
export const noTable: TableColumns = {
  columns: [],
  serial: false,
  qualified: "",
  hasLockTable: false,
};

export type ColumnsInfo = {
  /** The table, or `noTable` when it does not exist. */
  readonly table: TableColumns;
  /**
   * Valid only for this session: the name is ambiguous, the table is temporary, or a default
   * depends on settings.
   */
  readonly sessionOnly: boolean;
};

/**
 * Server-side filter, since other defaults may contain characters that the client encoding lacks.
 * Must match everything that `currentTimePattern` and `isSerial` accept. quote_all_identifiers
 * quotes function names.
 */
const TIME_OR_SEQUENCE =
  '^.*(?:(?:now|timestamp|timeofday|nextval)"?[(]|CURRENT_|LOCALTIME|(?:now|today|tomorrow|yesterday).::).*$';

/**
 * The table is not visible and another has its name. Its columns are skipped, since thousands of
 * tenants may each have one.
 */
const IS_HIDDEN =
  "NOT pg_catalog.pg_table_is_visible(c.oid) AND EXISTS (SELECT 1 FROM pg_catalog.pg_class AS o " +
  "WHERE o.relname OPERATOR(pg_catalog.=) c.relname AND o.oid OPERATOR(pg_catalog.<>) c.oid " +
  "AND o.relkind OPERATOR(pg_catalog.=) c.relkind AND o.relpersistence OPERATOR(pg_catalog.<>) 't')";

/** The base type of domain `t`, resolved recursively. */
const BASE_TYPE =
  "(WITH RECURSIVE bases (oid, below) AS (SELECT t.oid, t.typbasetype UNION ALL SELECT below, " +
  "(SELECT b.typbasetype FROM pg_catalog.pg_type AS b WHERE b.oid OPERATOR(pg_catalog.=) below) " +
  "FROM bases WHERE below OPERATOR(pg_catalog.<>) 0) " +
  "SELECT pg_catalog.format_type(oid, -1) FROM bases WHERE below OPERATOR(pg_catalog.=) 0)";

/**
 * The built-in base type of `t` without modifiers, such as `integer[]` for an array of a domain
 * over `integer`. Null for user row types and arrays of arrays. Built-in OIDs are below 10000.
 */
const BUILT_IN_TYPE =
  "(WITH RECURSIVE bases (oid, suffix) AS (SELECT t.oid, ''::pg_catalog.text UNION ALL " +
  "SELECT CASE WHEN b.typtype OPERATOR(pg_catalog.=) 'd' THEN b.typbasetype ELSE b.typelem END, " +
  "CASE WHEN b.typtype OPERATOR(pg_catalog.=) 'd' THEN suffix ELSE '[]' END " +
  "FROM bases JOIN pg_catalog.pg_type AS b ON b.oid OPERATOR(pg_catalog.=) bases.oid " +
  "WHERE b.oid OPERATOR(pg_catalog.>=) 10000 AND (b.typtype OPERATOR(pg_catalog.=) 'd' OR b.typlen OPERATOR(pg_catalog.<) 0)) " +
  "SELECT pg_catalog.concat(pg_catalog.format_type(b.oid, -1), suffix) " +
  "FROM bases JOIN pg_catalog.pg_type AS b ON b.oid OPERATOR(pg_catalog.=) bases.oid " +
  "WHERE b.oid OPERATOR(pg_catalog.<) 10000 AND (suffix OPERATOR(pg_catalog.=) '' OR b.typcategory OPERATOR(pg_catalog.<>) 'A'))";

/**
 * A fully schema-qualified text expression. Works on PostgreSQL 9.6 and later, although older
 * catalogs lack some columns. With `mayLock` it may wait for a table lock.
 */
export function columnsSql(table: WrittenTable, encoding: string, mayLock = true): string {
  const sql = tablesSql(table, mayLock);
  return encoding === UTF8 ? sql : inHexIf(allowsEscapes(encoding), sql);
}

const IS_TEMPORARY = "n.oid OPERATOR(pg_catalog.=) pg_catalog.pg_my_temp_schema()";

/** FROM and WHERE for all tables that the name could mean, with pg_class as `c` and pg_namespace as `n`. */
export function tablesNamed({ schema, name }: RelationName): string {
  const schemaFilter =
    schema === undefined
      ? `(n.nspname OPERATOR(pg_catalog.!~) '^pg_temp_' OR ${IS_TEMPORARY})`
      : schema === "pg_temp"
        ? IS_TEMPORARY
        : `n.nspname OPERATOR(pg_catalog.=) ${nameLiteral(schema)}`;
  return (
    "FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n " +
    "ON n.oid OPERATOR(pg_catalog.=) c.relnamespace " +
    `WHERE c.relname OPERATOR(pg_catalog.=) ${nameLiteral(name)} AND ${schemaFilter} ` +
    "AND c.relkind OPERATOR(pg_catalog.=) ANY (ARRAY['r', 'p', 'v', 'f']::pg_catalog.\"char\"[])"
  );
}

function tablesSql(table: WrittenTable, mayLock: boolean): string {
  const { schema, encodedNames } = table;
  const resolved =
    encodedNames && `, ARRAY[${encodedNames.map(nameLiteral).join(", ")}]::pg_catalog.name[]`;
  const attribute = (field: string) =>
    `COALESCE(pg_catalog.to_json(a) OPERATOR(pg_catalog.->>) '${field}', '')`;
  // pg_get_expr() locks the table that it is given, and needs one only for a generated column.
  const printed = mayLock
    ? `pg_catalog.pg_get_expr(${DEFAULT_TREE}, a.attrelid)`
    : `CASE WHEN ${attribute("attgenerated")} OPERATOR(pg_catalog.=) '' THEN pg_catalog.pg_get_expr(${DEFAULT_TREE}, 0) END`;
  const text = `pg_catalog.substring(${printed}, '${TIME_OR_SEQUENCE}')`;
  const column =
    "pg_catalog.json_build_array(a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod), " +
    `${text}, ${attribute("attgenerated")}, ${attribute("attidentity")}, t.typcategory, ` +
    `CASE WHEN t.typtype OPERATOR(pg_catalog.=) 'd' THEN ${BASE_TYPE} END, ` +
    `t.oid, CASE WHEN ${text} IS NOT NULL THEN ${deparseContextSql} END, ` +
    `CASE WHEN ${text} IS NOT NULL THEN ${BUILT_IN_TYPE} END)`;
  const columns =
    `(SELECT pg_catalog.json_agg(${column} ORDER BY a.attnum) FROM pg_catalog.pg_attribute AS a ` +
    "JOIN pg_catalog.pg_type AS t ON t.oid OPERATOR(pg_catalog.=) a.atttypid " +
    "LEFT JOIN pg_catalog.pg_attrdef AS d ON d.adrelid OPERATOR(pg_catalog.=) a.attrelid " +
    "AND d.adnum OPERATOR(pg_catalog.=) a.attnum WHERE a.attrelid OPERATOR(pg_catalog.=) c.oid " +
    "AND a.attnum OPERATOR(pg_catalog.>) 0 AND NOT a.attisdropped)";
  const wanted =
    schema === undefined ? `CASE WHEN ${IS_HIDDEN} THEN NULL ELSE ${columns} END` : columns;
  return (
    "(SELECT pg_catalog.json_agg(pg_catalog.json_build_array(n.nspname, c.relname, " +
    `${IS_TEMPORARY}, pg_catalog.pg_table_is_visible(c.oid), ${wanted}, ` +
    `pg_catalog.to_regclass('pgpool_catalog.insert_lock') IS NOT NULL${resolved ?? ""}))::pg_catalog.text ` +
    `${tablesNamed(table)})`
  );
}

/** Reads the value of `columnsSql`; null when no table has that name. */
export function readColumns(written: WrittenTable, value: string | null): ColumnsInfo {
  const decoded = fromHex(value);
  const found: unknown = JSON.parse(decoded ?? value ?? "[]");
  const tables = rowsIn(found);
  const sessionOnly =
    tables.length > 1 ||
    tables.some(
      ([, , temporary, , columns]) => temporary === true || rowsIn(columns).some(isSessionDefault),
    );
  const resolved =
    written.schema === undefined && tables.length > 1
      ? tables.find(([, , , visible]) => visible === true)
      : tables[0];
  const table =
    resolved === undefined ? noTable : tableOf(resolved, written, decoded !== undefined);
  return { table, sessionOnly };
}

const rowsIn = (list: unknown): readonly (readonly unknown[])[] =>
  Array.isArray(list) ? list.filter(Array.isArray) : [];

const deparseContext = (value: unknown): DeparseContext => value ?? {};

const isSessionDefault = ([, type, text, , , , baseType, , printed]: readonly unknown[]): boolean =>
  isTimeDependent(text) &&
  dependsOnSettings(String(text), String(baseType ?? type), deparseContext(printed));

function tableOf(
  found: readonly unknown[],
  { encodedNames }: WrittenTable,
  needsEscapes: boolean,
): TableColumns {
  const [schema, name, temporary, , columns, hasLockTable, resolved] = found;
  const sqlOf = (text: unknown) => sqlFor({ needsEscapes }, String(text));
  const names = Array.isArray(resolved) ? resolved : [];
  const rows = rowsIn(columns);
  return {
    columns: rows.map(
      ([column, type, expression, generated, , category, baseType, oid, printed, builtIn]) => ({
        name: String(column),
        type: sqlOf(type),
        baseType: typeof baseType === "string" ? sqlOf(baseType) : undefined,
        builtInType: typeof builtIn === "string" ? builtIn : undefined,
        typeOid: Number(oid),
        category: String(category),
        timeDefault:
          generated === "" && isTimeDependent(expression)
            ? sqlOf(toPortableSql(String(expression), deparseContext(printed)))
            : undefined,
      }),
    ),
    // Only this session writes to a temporary table, whose schema has another name on each node.
    serial:
      temporary !== true &&
      rows.some(([, , expression, , identity]) => identity !== "" || isSerial(expression)),
    qualified: `${quoteName(String(schema))}.${quoteName(String(name))}`,
    hasLockTable: hasLockTable === true,
    needsEscapes,
    resolvedNames:
      encodedNames && new Map(encodedNames.map((name, at) => [name, String(names[at])])),
  };
}

const isSerial = (expression: unknown): boolean =>
  typeof expression === "string" && /\bnextval"?\(/.test(expression);

/**
 * The current time or date in any form, in the text of a default. A default that also uses a sequence
 * cannot be computed by one node alone.
 */
const currentTimePattern =
  /\b(?:now|transaction_timestamp|statement_timestamp|clock_timestamp|timeofday)"?\(|\b(?:CURRENT_DATE|CURRENT_TIME|CURRENT_TIMESTAMP|LOCALTIME|LOCALTIMESTAMP)\b|'(?:now|today|tomorrow|yesterday)'::/;

const isTimeDependent = (expression: unknown): boolean =>
  typeof expression === "string" && currentTimePattern.test(expression) && !isSerial(expression);

/**
 * The SQL with which the main node computes the default of such a column, as text. Equal SQL shares a parameter, which
 * can have only one type. So a comment keeps the types apart.
 */
export const defaultSql = (column: Column): string =>
  valueSql(column) + (column.typeOid === undefined ? "" : ` /* ${column.typeOid} */`);

function valueSql(column: Column): string {
  const { type, baseType = type, builtInType, category, timeDefault = "NULL" } = column;
  const converted = `CAST((${timeDefault}) AS ${baseType})`;
  // In JSON a date or time has the ISO format with any DateStyle.
  if (category === "D") return `pg_catalog.to_json(${converted}) OPERATOR(pg_catalog.#>>) '{}'`;
  // The text of a float depends on extra_float_digits. to_char() has 17 digits, but none for Infinity and NaN.
  if (baseType === "real" || baseType === "double precision")
    return `(SELECT COALESCE(pg_catalog.substring(pg_catalog.to_char(v, '9.9999999999999999EEEE'), '-?[0-9].*'), CAST(v AS pg_catalog.text)) FROM ${converted} AS v)`;
  // Arrays, rows, geometric types and ranges may contain times and floats. A cast to the column
  // type would need schema privileges and would truncate strings that INSERT rejects.
  if (/[ACGR]/.test(category))
    return exactText(builtInType ? `CAST((${timeDefault}) AS ${builtInType})` : `(${timeDefault})`);
  // An INSERT rounds a number for its column, but not the text of one.
  const isNumber = /^(?:smallint|integer|bigint|numeric|real|double precision)\b/.test(baseType);
  return `CAST(${isNumber ? converted : `(${timeDefault})`} AS pg_catalog.text)`;
}

/**
 * Evaluates with the session's settings but prints losslessly: full float precision and ISO times.
 * Array elements are evaluated in order, so the last two restore the settings.
 */
function exactText(value: string): string {
  const set = (style: string, digits: string) =>
    `pg_catalog.set_config('DateStyle', ${style}, true), pg_catalog.set_config('extra_float_digits', ${digits}, true)`;
  return (
    `(SELECT (ARRAY[${set("'ISO'", "'3'")}, CAST(v AS pg_catalog.text), ${set("style", "digits")}])[3] ` +
    `FROM (SELECT ${value}, pg_catalog.current_setting('DateStyle'), pg_catalog.current_setting('extra_float_digits') ` +
    "OFFSET 0) AS given (v, style, digits))"
  );
}

/**
 * The cast type for a default in a query. The column type would truncate strings that INSERT
 * rejects.
 */
export const typeInQuery = ({ type, baseType = type, category }: Column): string =>
  category === "S" ? "pg_catalog.text" : baseType;
