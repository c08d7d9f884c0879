/** Looks up whether a procedure may commit. Not from the model, since a stale result would make the CALL fail. */
import { analyzeCode } from "../../../core/sql/analysis/code_analysis.ts";
import { inHex } from "../../../core/sql/syntax/any_encoding.ts";
import type { FunctionName } from "../../../core/sql/syntax/parse_tree.ts";
import { nameLiteral } from "../../../core/sql/syntax/quoting.ts";
import { EQUALS } from "../../catalog/lookups/catalog_sql.ts";

/** Code in other languages may commit in a library, which its source does not show. */
const isSqlOrPlpgsql =
  `p.prolang ${EQUALS} ANY (SELECT l.oid FROM pg_catalog.pg_language AS l ` +
  `WHERE l.lanname ${EQUALS} ANY ('{sql,plpgsql}'::pg_catalog.name[]))`;

/** A query for the sources of the procedures of this name. An SQL-standard body is empty, and cannot commit. */
export function procedureSourcesSql({ schema, name }: FunctionName): string {
  const inSchema =
    schema === undefined
      ? ""
      : ` AND p.pronamespace ${EQUALS} (SELECT n.oid FROM pg_catalog.pg_namespace AS n ` +
        `WHERE n.nspname ${EQUALS} ${nameLiteral(schema)})`;
  return (
    `SELECT CASE WHEN pg_catalog.bool_and(${isSqlOrPlpgsql}) THEN pg_catalog.string_agg(${inHex("p.prosrc")}, ' ') END ` +
    `FROM pg_catalog.pg_proc AS p WHERE p.proname ${EQUALS} ${nameLiteral(name)}${inSchema} AND p.prokind ${EQUALS} 'p'`
  );
}

const endingCommands: ReadonlySet<string> = new Set(["commit", "rollback", "call", "do"]);

const cannotCommit = (hex: string): boolean =>
  analyzeCode(Buffer.from(hex, "hex").toString()).commands.isDisjointFrom(endingCommands);

/** Whether such procedures exist, and the source of each shows that it cannot commit. */
export const isAtomicProcedure = (result: string | null | undefined): boolean =>
  result?.split(" ").every(cannotCommit) ?? false;
