/** Finds functions that run DDL, such as those that add an audit trigger, a partition or a tenant. */
import { inHex } from "../../core/sql/syntax/any_encoding.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import { catalogOid, EQUALS } from "./catalog_names.ts";
import { analyzeSource } from "./function_source.ts";

/** Only source with one of these words is worth analyzing. */
const isCandidate = "prosrc OPERATOR(pg_catalog.~*) '[[:<:]](create|alter|execute)[[:>:]]'";

const separators = ' \t\r\n()".,;=|+-';
/** Much faster than regexp_matches(). */
const words =
  "pg_catalog.unnest(pg_catalog.string_to_array(pg_catalog.translate(pg_catalog.lower(prosrc), " +
  `${literal(separators)}, '${" ".repeat(separators.length)}'), ' '))`;

/** A function with an SQL-standard body has no source, but pg_depend has its calls. */
const calledByBody =
  "ARRAY(SELECT d.refobjid::pg_catalog.regproc FROM pg_catalog.pg_depend AS d " +
  `WHERE d.classid ${EQUALS} ${catalogOid("pg_proc")} AND d.objid ${EQUALS} p.oid AND d.refclassid ${EQUALS} d.classid)`;

const pairs = (rows: string): string =>
  `(SELECT pg_catalog.json_agg(ARRAY[a::pg_catalog.text, b::pg_catalog.text]) FROM (${rows}) AS pairs (a, b))`;

/**
 * A query for a JSON object. `sources` has the name and source of each function that may run DDL.
 * `callers` pairs those and their callers with what calls them: a function, or a trigger's table.
 */
export const ddlFunctionsSql =
  "WITH RECURSIVE code AS (SELECT DISTINCT p.proname, " +
  `COALESCE((SELECT pg_catalog.array_to_string(${calledByBody}, ' ') WHERE p.prosrc ${EQUALS} ''), p.prosrc) AS prosrc ` +
  `FROM pg_catalog.pg_proc AS p WHERE p.oid OPERATOR(pg_catalog.>=) '16384' AND p.provolatile ${EQUALS} 'v'), ` +
  `direct AS (SELECT proname, prosrc FROM code WHERE ${isCandidate}), ` +
  "reached (callee, proname) AS (SELECT proname, proname FROM direct UNION " +
  `SELECT reached.proname, used.proname FROM reached JOIN (SELECT proname, ${words} AS word FROM code ` +
  `WHERE EXISTS (TABLE direct)) AS used ON used.word ${EQUALS} pg_catalog.lower(reached.proname::pg_catalog.text)) ` +
  `SELECT pg_catalog.json_build_object('sources', ${pairs(`SELECT proname, ${inHex("prosrc")} FROM direct`)}, ` +
  `'callers', ${pairs(
    `TABLE reached UNION SELECT p.proname, (SELECT c.relname FROM pg_catalog.pg_class AS c WHERE c.oid ${EQUALS} t.tgrelid) ` +
      `FROM pg_catalog.pg_proc AS p JOIN pg_catalog.pg_trigger AS t ON t.tgfoid ${EQUALS} p.oid ` +
      `WHERE p.proname ${EQUALS} ANY (SELECT proname FROM reached)`,
  )})`;

type Pairs = readonly (readonly [string, string])[];

/** The names of functions that run DDL, of their callers, and of tables with such a trigger. */
export function ddlNamesOf(sources: Pairs, callers: Pairs): readonly string[] {
  const names = new Set(
    sources.filter(([, hex]) => analyzeSource(hex).definesObject).map(([name]) => name),
  );
  const callersOf = Map.groupBy(callers, ([callee]) => callee);
  for (const name of names) for (const [, caller] of callersOf.get(name) ?? []) names.add(caller);
  return [...names];
}
