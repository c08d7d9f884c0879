import { primaryFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { columnsSql } from "../../core/sql/rewrite/table_columns.ts";
import { versionSql } from "../../core/sql/rewrite/table_version.ts";
import { convertNames } from "../../core/sql/syntax/any_encoding.ts";
import type { RelationName } from "../../core/sql/syntax/parse_tree.ts";
import { nameLiteral } from "../../core/sql/syntax/quoting.ts";
import { selectWithoutJit } from "../../core/sql/syntax/without_jit.ts";
import { UTF8 } from "../../core/wire/encodings.ts";
import type { CatalogLookup, RelationInfo } from "../routing/catalog_lookups.ts";
import { catalogAccessSql } from "./catalog_access.ts";
import { catalogOid, EQUALS, indexLookup, relationExists, relationFrom } from "./catalog_names.ts";
import { functionSql } from "./function_lookup.ts";

const SYSTEM = "s";
const UNLOGGED = "u";
const VOLATILE = "v";
const SEQUENCE = "q";
export const PRESENT = "e";
export const ABSENT = "-";
/** Results of the quick check for any temporary objects. */
export const NO_TEMPORARIES = "n";
export const SOME_TEMPORARIES = "?";
/** Same result as the earlier quick check in this row. */
export const AS_BEFORE = "=";
/** Prefix of a version lookup result. */
export const ONLY_VERSION = "!";

/**
 * A version lookup may replace a columns lookup, and a privilege check any lookup that reads
 * pg_proc. Without the privilege, relations are looked up without their functions.
 */
export type SentLookup =
  | CatalogLookup
  | { readonly kind: "version" | "relation_alone"; readonly relation: RelationName }
  | { readonly kind: "catalog_access" };

/** The code has one flag character per property. */
export function parseRelationInfo(code: string): RelationInfo {
  return {
    systemCatalog: code.includes(SYSTEM),
    unlogged: code.includes(UNLOGGED),
    sequence: code.includes(SEQUENCE),
    callsVolatile: code.includes(VOLATILE),
  };
}

/** Assumed when the user cannot read the catalogs. */
export const unreadableRelation: RelationInfo = {
  ...parseRelationInfo(VOLATILE),
  isUnreadable: true,
};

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
    case "relation":
      return relationSql(lookup.relation, volatileCallsSql);
    case "relation_alone":
      return relationSql(lookup.relation, `FROM below WHERE below.relkind ${EQUALS} 'v'`);
    case "catalog_access":
      return catalogAccessSql;
    case "temporary": {
      // This includes the parent of such a table, since a read of the parent includes its rows.
      const found = `EXISTS (WITH RECURSIVE ${underlyingRelationsSql(lookup.name, undefined)} SELECT 1 FROM below`;
      const temporary = `below.relpersistence ${EQUALS} 't'`;
      return `CASE WHEN ${found} WHERE ${temporary}) THEN '${PRESENT}' ELSE '${ABSENT}' END`;
    }
    case "any_temporary":
      return ifAnyTemporary(PRESENT, ABSENT);
    case "function":
      return functionSql(lookup.function);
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
 * Matches a user view over a system view, such as the statistics views. pg_depend omits system
 * tables, but standbys have their rows too.
 */
const readsSystemView =
  `below.relkind ${EQUALS} 'v' AND below.oid OPERATOR(pg_catalog.>=) 16384::pg_catalog.oid AND EXISTS (SELECT 1 ` +
  `FROM pg_catalog.pg_rewrite AS r JOIN pg_catalog.pg_depend AS d ON d.objid ${EQUALS} r.oid ` +
  `WHERE r.ev_class ${EQUALS} below.oid AND d.classid ${EQUALS} ${catalogOid("pg_rewrite")} ` +
  `AND d.refclassid ${EQUALS} ${catalogOid("pg_class")} AND d.refobjid OPERATOR(pg_catalog.<) 16384::pg_catalog.oid OFFSET 0)`;

/**
 * The properties include those of all relations and functions that a view uses, at any depth, and of
 * partitions and children of a table. A materialized view has its own rows. `fromVolatile` has rows when a view may call a volatile function.
 */
function relationSql({ schema, name }: RelationName, fromVolatile: string): string {
  const inCatalog = `${relationExists(name)} AND n.nspname ${EQUALS} 'pg_catalog'`;
  return (
    `CASE WHEN ${inCatalog}) THEN '${SYSTEM}' ELSE (WITH RECURSIVE ${underlyingRelationsSql(name, schema)} ` +
    `SELECT pg_catalog.concat(COALESCE((SELECT '${PRESENT}' FROM below LIMIT 1), '${ABSENT}'), ` +
    `(SELECT '${SYSTEM}' FROM below WHERE ${readsSystemView} LIMIT 1), ` +
    `(SELECT '${UNLOGGED}' FROM below WHERE below.relpersistence ${EQUALS} 'u' LIMIT 1), ` +
    `(SELECT '${SEQUENCE}' FROM below WHERE below.relkind ${EQUALS} 'S' LIMIT 1), ` +
    `(SELECT '${VOLATILE}' ${fromVolatile} LIMIT 1))) END`
  );
}

/** The relations of this name, and all that they read. `more` is a query for further OIDs that `b.oid` reads. */
export function underlyingRelationsSql(
  name: string,
  schema: string | undefined,
  more?: string,
): string {
  const schemaFilter =
    schema === undefined ? "" : ` AND n.nspname ${EQUALS} ${nameLiteral(schema)}`;
  return (
    "below (oid, relkind, relpersistence) AS (SELECT c.oid, c.relkind, c.relpersistence " +
    `${relationFrom(name)}${schemaFilter} UNION SELECT c.oid, c.relkind, c.relpersistence ` +
    "FROM (SELECT pg_catalog.unnest(ARRAY(SELECT d.refobjid FROM pg_catalog.pg_rewrite AS r " +
    `JOIN pg_catalog.pg_depend AS d ON d.objid ${EQUALS} r.oid WHERE r.ev_class ${EQUALS} b.oid ` +
    `AND b.relkind ${EQUALS} 'v' AND d.classid ${EQUALS} ${catalogOid("pg_rewrite")} ` +
    `AND d.refclassid ${EQUALS} ${catalogOid("pg_class")} UNION ALL ` +
    `SELECT i.inhrelid FROM pg_catalog.pg_inherits AS i WHERE i.inhparent ${EQUALS} b.oid${more ? ` UNION ALL ${more}` : ""})) ` +
    `FROM below AS b) AS next (oid), ${indexLookup("pg_class", "oid", "next.oid")} AS c)`
  );
}

/**
 * Extracts function OIDs from the view's stored parse tree, because pg_depend omits built-in
 * functions.
 */
const volatileCallsSql =
  "FROM (SELECT pg_catalog.regexp_matches(r.ev_action::pg_catalog.text, ':(?:funcid|aggfnoid|winfnoid) ([0-9]+)', 'g') " +
  `FROM below, ${indexLookup("pg_rewrite", "ev_class", "below.oid")} AS r ` +
  `WHERE below.relkind ${EQUALS} 'v') AS call (number), ` +
  `${indexLookup("pg_proc", "oid", "call.number[1]::pg_catalog.oid")} AS p ` +
  `WHERE p.provolatile ${EQUALS} 'v' OR (p.oid OPERATOR(pg_catalog.<) 16384::pg_catalog.oid ` +
  `AND p.proname ${EQUALS} ANY ('{${[...primaryFunctions].join()}}'::pg_catalog.name[]))`;
