/** Finds functions that run DDL, such as those that add an audit trigger, a partition or a tenant. */
import { literal } from "../../core/sql/syntax/quoting.ts";
import { catalogOid, EQUALS } from "./catalog_names.ts";

/** Temporary objects, indexes and DROP are omitted: they are common in functions, and leave cached entries safe. */
const objectTypes =
  "table|view|trigger|rule|function|procedure|routine|aggregate|operator|cast|domain|schema|extension|" +
  "unlogged|foreign|materialized|recursive|constraint";
const ddl = String.raw`\m(?:create(?:\s+or\s+replace)?|alter)\s+(?:(?:${objectTypes})\M|[%'])`;
/** RETURN QUERY EXECUTE and OPEN FOR EXECUTE do not match, as they need a query. */
const executesVariable = String.raw`(?:;|\n|\m(?:begin|then|else|loop))\s*execute\s+[\w$.]+\s*;`;
const buildsDml = String.raw`['$]\s*(?:select|insert|update|delete|with)\M`;

/** An SQL condition: the source contains DDL, or executes a statement that comes from elsewhere. */
export function runsDdlSql(source: string): string {
  const has = (pattern: string) => `${source} OPERATOR(pg_catalog.~*) ${literal(pattern)}`;
  return `(${has(ddl)} OR (${has(executesVariable)} AND NOT ${has(buildsDml)}))`;
}

const separators = ' \t\r\n()".,;=|+-';
/** Much faster than regexp_matches(). */
const words =
  "pg_catalog.unnest(pg_catalog.string_to_array(pg_catalog.translate(pg_catalog.lower(prosrc), " +
  `${literal(separators)}, '${" ".repeat(separators.length)}'), ' '))`;

/** A function with an SQL-standard body has no source, but pg_depend has its calls. */
const calledByBody =
  "ARRAY(SELECT d.refobjid::pg_catalog.regproc FROM pg_catalog.pg_depend AS d " +
  `WHERE d.classid ${EQUALS} ${catalogOid("pg_proc")} AND d.objid ${EQUALS} p.oid AND d.refclassid ${EQUALS} d.classid)`;

/** A query for a JSON array: the names of functions that run DDL, of their callers, and of tables with such a trigger. */
export const ddlNamesSql =
  "WITH RECURSIVE code AS (SELECT DISTINCT p.proname, " +
  `COALESCE((SELECT pg_catalog.array_to_string(${calledByBody}, ' ') WHERE p.prosrc ${EQUALS} ''), p.prosrc) AS prosrc ` +
  `FROM pg_catalog.pg_proc AS p WHERE p.oid OPERATOR(pg_catalog.>=) '16384' AND p.provolatile ${EQUALS} 'v'), ` +
  `direct AS (SELECT proname FROM code WHERE ${runsDdlSql("prosrc")}), ` +
  `ddl AS (TABLE direct UNION SELECT used.proname FROM ddl JOIN (SELECT proname, ${words} AS word FROM code ` +
  `WHERE EXISTS (TABLE direct)) AS used ON used.word ${EQUALS} pg_catalog.lower(ddl.proname::pg_catalog.text)) ` +
  "SELECT pg_catalog.json_agg(proname) FROM (TABLE ddl UNION " +
  `SELECT (SELECT c.relname FROM pg_catalog.pg_class AS c WHERE c.oid ${EQUALS} t.tgrelid) FROM ddl ` +
  `JOIN pg_catalog.pg_proc AS p ON p.proname ${EQUALS} ddl.proname ` +
  `JOIN pg_catalog.pg_trigger AS t ON t.tgfoid ${EQUALS} p.oid) AS names`;
