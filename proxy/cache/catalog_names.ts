/**
 * Parts of SQL queries that find relations and functions by name. All names and operators have their
 * schema, so that users' objects cannot replace them.
 */
import type { FunctionName } from "../../core/sql/parse_tree.ts";
import { nameLiteral } from "../../core/sql/quoting.ts";

export const EQUALS = "OPERATOR(pg_catalog.=)";

export const catalogOid = (name: string): string =>
  `'pg_catalog.${name}'::pg_catalog.regclass::pg_catalog.oid`;

/**
 * This limits nothing. But the planner expects a tenth of the rows behind a limit that it cannot know, so it mostly joins them by an
 * index, and its estimate stays below the cost from which it compiles a query.
 */
export const FEW_ROWS = "LIMIT (SELECT NULL::pg_catalog.int8)";

/** The parenthesis stays open, so that conditions can follow. */
export const relationExists = (name: string): string => `EXISTS (SELECT 1 ${relationFrom(name)}`;

export const relationFrom = (name: string): string =>
  "FROM pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n " +
  `ON n.oid ${EQUALS} c.relnamespace WHERE c.relname ${EQUALS} ${nameLiteral(name)}`;

/** Left open, so that conditions can follow. */
export const functionExists = (called: FunctionName): string =>
  `EXISTS (SELECT 1 ${functionFrom(called)}`;

export function functionFrom({ schema, name }: FunctionName): string {
  const here =
    schema === undefined
      ? ""
      : ` AND p.pronamespace ${EQUALS} (SELECT n.oid FROM pg_catalog.pg_namespace AS n ` +
        `WHERE n.nspname ${EQUALS} ${nameLiteral(schema)})`;
  return `FROM pg_catalog.pg_proc AS p WHERE p.proname ${EQUALS} ${nameLiteral(name)}${here}`;
}
