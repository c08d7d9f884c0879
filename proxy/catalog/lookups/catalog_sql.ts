/** The queries for what is private to a session: temporary objects, the isolation level and columns. */
import { columnsSql } from "../../../core/sql/rewrite/table_columns.ts";
import { versionSql } from "../../../core/sql/rewrite/table_version.ts";
import { convertNames } from "../../../core/sql/syntax/any_encoding.ts";
import type { RelationName } from "../../../core/sql/syntax/parse_tree.ts";
import { nameLiteral } from "../../../core/sql/syntax/quoting.ts";
import { selectWithoutJit } from "../../../core/sql/syntax/without_jit.ts";
import { UTF8 } from "../../../core/wire/encodings.ts";
import type { CatalogLookup } from "../../routing/catalog_lookups.ts";
import { catalogAccessSql } from "./catalog_access.ts";

export const EQUALS = "OPERATOR(pg_catalog.=)";

export const catalogOid = (name: string): string =>
  `'pg_catalog.${name}'::pg_catalog.regclass::pg_catalog.oid`;

export const PRESENT = "e";
export const ABSENT = "-";
/** Results of the quick check for any temporary objects. */
export const NO_TEMPORARIES = "n";
export const SOME_TEMPORARIES = "?";
/** Same result as the earlier quick check in this row. */
export const AS_BEFORE = "=";
/** Prefix of a version lookup result. */
export const ONLY_VERSION = "!";

/** A version lookup may replace a columns lookup, and a privilege check any lookup that reads the catalogs. */
export type SentLookup =
  | CatalogLookup
  | { readonly kind: "version"; readonly relation: RelationName }
  | { readonly kind: "catalog_access" };

/**
 * Runs these lookups in one row. Schema-qualified, so that user objects cannot shadow anything.
 * Works on PostgreSQL 9.6 and later, and no name causes an error.
 *
 * A SELECT takes the snapshot, after which SET TRANSACTION fails. `mayTakeSnapshot`: the client's
 * statement would take it anyway.
 *
 * `isQuick`: check once for any temporary object instead of per name, which is ten times faster.
 */
export function catalogSql(
  lookups: readonly SentLookup[],
  mayTakeSnapshot = false,
  isQuick = false,
  encoding = UTF8,
): string {
  const [first] = lookups;
  if (first?.kind === "isolation" && lookups.length === 1 && !mayTakeSnapshot) {
    return "SHOW transaction_isolation";
  }
  const firstTemporary = lookups.find(({ kind }) => kind === "temporary");
  const columns = lookups.map((lookup) => {
    if (!isQuick || lookup.kind !== "temporary") return expressionOf(lookup, encoding);
    return lookup === firstTemporary
      ? ifAnyTemporary(SOME_TEMPORARIES, NO_TEMPORARIES)
      : `'${AS_BEFORE}'`;
  });
  return convertNames(encoding, selectWithoutJit(columns));
}

/** All objects in a schema depend on it. */
const ifAnyTemporary = (then: string, otherwise: string): string =>
  "CASE WHEN EXISTS (SELECT 1 FROM pg_catalog.pg_depend AS d " +
  `WHERE d.refclassid ${EQUALS} ${catalogOid("pg_namespace")} ` +
  `AND d.refobjid ${EQUALS} pg_catalog.pg_my_temp_schema()) ` +
  `THEN '${then}' ELSE '${otherwise}' END`;

function expressionOf(lookup: SentLookup, encoding: string): string {
  switch (lookup.kind) {
    // The model needs queries of its own.
    case "model":
    case "relation":
    case "function":
      return `'${ABSENT}'`;
    case "catalog_access":
      return catalogAccessSql;
    case "temporary": {
      // This includes the parent of such a table, since a read of the parent includes its rows.
      const found = `EXISTS (WITH RECURSIVE ${underlyingRelationsSql(lookup.name)} SELECT 1 FROM below`;
      const temporary = `below.relpersistence ${EQUALS} 't'`;
      return `CASE WHEN ${found} WHERE ${temporary}) THEN '${PRESENT}' ELSE '${ABSENT}' END`;
    }
    case "any_temporary":
      return ifAnyTemporary(PRESENT, ABSENT);
    case "columns":
      return `pg_catalog.concat(${versionSql(lookup.relation)}, ${columnsSql(lookup.relation, encoding)})`;
    case "version":
      return `pg_catalog.concat('${ONLY_VERSION}', ${versionSql(lookup.relation)})`;
    case "isolation":
      return (
        "pg_catalog.concat(pg_catalog.current_setting('transaction_isolation'), ' ', " +
        "pg_catalog.current_setting('transaction_read_only'))"
      );
  }
}

/**
 * The relations of this name, and all that they read. The planner overestimates recursive queries, so
 * OFFSET forces index lookups.
 */
const underlyingRelationsSql = (name: string): string =>
  "below (oid, relkind, relpersistence) AS (SELECT c.oid, c.relkind, c.relpersistence " +
  `FROM pg_catalog.pg_class AS c WHERE c.relname ${EQUALS} ${nameLiteral(name)} UNION SELECT c.oid, c.relkind, c.relpersistence ` +
  "FROM (SELECT pg_catalog.unnest(ARRAY(SELECT d.refobjid FROM pg_catalog.pg_rewrite AS r " +
  `JOIN pg_catalog.pg_depend AS d ON d.objid ${EQUALS} r.oid WHERE r.ev_class ${EQUALS} b.oid ` +
  `AND b.relkind ${EQUALS} 'v' AND d.classid ${EQUALS} ${catalogOid("pg_rewrite")} ` +
  `AND d.refclassid ${EQUALS} ${catalogOid("pg_class")} UNION ALL ` +
  `SELECT i.inhrelid FROM pg_catalog.pg_inherits AS i WHERE i.inhparent ${EQUALS} b.oid)) ` +
  "FROM below AS b) AS next (oid), LATERAL (SELECT oid, relkind, relpersistence FROM pg_catalog.pg_class " +
  `WHERE oid ${EQUALS} next.oid OFFSET 0) AS c)`;
