/**
 * SQL fragments that find relations and functions by name. Schema-qualified, so that user objects
 * cannot shadow anything.
 */
import type { FunctionName } from "../../core/sql/syntax/parse_tree.ts";
import { nameLiteral } from "../../core/sql/syntax/quoting.ts";

export const EQUALS = "OPERATOR(pg_catalog.=)";

export const catalogOid = (name: string): string =>
  `'pg_catalog.${name}'::pg_catalog.regclass::pg_catalog.oid`;

/** Before PostgreSQL 12, `*` omits the OID. */
const lookupColumns = {
  pg_class: "oid, relname, relnamespace, relkind, relpersistence, relrowsecurity",
  pg_namespace: "nspname",
  pg_policy: "oid, polcmd, polqual",
  pg_proc:
    "oid, proname, provolatile, prolang, prosrc, probin, prorettype, proargtypes, proallargtypes",
  pg_rewrite: "oid, ev_action",
};

/**
 * A FROM item: one index lookup for each preceding row. The planner overestimates recursive queries, so a plain join
 * would scan the whole catalog.
 */
export const indexLookup = (
  catalog: keyof typeof lookupColumns,
  column: string,
  value: string,
): string =>
  `LATERAL (SELECT ${lookupColumns[catalog]} FROM pg_catalog.${catalog} WHERE ${column} ${EQUALS} ${value} OFFSET 0)`;

/** The parenthesis stays open, so that conditions can follow. */
export const relationExists = (name: string): string => `EXISTS (SELECT 1 ${relationFrom(name)}`;

export const relationFrom = (name: string): string =>
  "FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n " +
  `ON n.oid ${EQUALS} c.relnamespace WHERE c.relname ${EQUALS} ${nameLiteral(name)}`;

/** Left open, so that conditions can follow. */
export const functionExists = (called: FunctionName): string =>
  `EXISTS (SELECT 1 ${functionFrom(called)}`;

export function functionFrom({ schema, name }: FunctionName): string {
  const schemaFilter =
    schema === undefined
      ? ""
      : ` AND p.pronamespace ${EQUALS} (SELECT n.oid FROM pg_catalog.pg_namespace AS n ` +
        `WHERE n.nspname ${EQUALS} ${nameLiteral(schema)})`;
  return `FROM pg_catalog.pg_proc AS p WHERE p.proname ${EQUALS} ${nameLiteral(name)}${schemaFilter}`;
}
