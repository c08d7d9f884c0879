/**
 * SQL conditions for functions that are known to access no table and change no setting. Each takes
 * an alias of pg_proc. IMMUTABLE alone is not trusted, because PostgreSQL does not enforce it.
 */
import { catalogOid, EQUALS } from "./catalog_names.ts";

/** Their IMMUTABLE functions are trusted in any language. */
const immutableExtensions = [
  "citext",
  "earthdistance",
  "postgis",
  "postgis_raster",
  "postgis_sfcgal",
];

/** Their C functions are trusted with any volatility. */
const tableFreeExtensions = [
  ...["hstore", "insert_username", "ltree", "moddatetime", "pg_trgm", "pgcrypto", "tcn"],
  ...["unaccent", "uuid-ossp"],
];

/** Built-in trigger functions, and functions that are common in triggers. */
const tableFreeBuiltins = [
  ...[
    "suppress_redundant_updates_trigger",
    "tsvector_update_trigger",
    "tsvector_update_trigger_column",
  ],
  ...["current_database", "inet_client_addr", "inet_client_port", "setweight"],
  ...["statement_timestamp", "transaction_timestamp"],
];

/** IMMUTABLE functions of PostGIS read this table, so a write to it affects any result. */
export const SPATIAL_REF_SYS = "spatial_ref_sys";

const isAnyOf = (names: readonly string[]): string =>
  `${EQUALS} ANY ('{${names.join()}}'::pg_catalog.name[])`;

export const isUserDefined = (alias: string): string =>
  `${alias}.oid OPERATOR(pg_catalog.>=) 16384::pg_catalog.oid`;

/** The languages `internal` and `c`. */
export const compiled = (alias: string): string =>
  `${alias}.prolang ${EQUALS} ANY ('{12,13}'::pg_catalog.oid[])`;

/** An aggregate with a support function `f` that matches the condition. */
export const aggregateCalls = (alias: string, condition: string): string =>
  "EXISTS (SELECT 1 FROM pg_catalog.pg_proc AS f WHERE f.oid OPERATOR(pg_catalog.=) ANY ((SELECT " +
  "ARRAY[a.aggtransfn, a.aggfinalfn, a.aggmtransfn, a.aggminvtransfn, a.aggmfinalfn]::pg_catalog.oid[] " +
  `FROM pg_catalog.pg_aggregate AS a WHERE a.aggfnoid::pg_catalog.oid ${EQUALS} ${alias}.oid)::pg_catalog.oid[]) AND ${condition} OFFSET 0)`;

/** The subquery forces an index lookup by function, not a scan of the extension's members. */
const inExtension = (alias: string, names: readonly string[]): string =>
  `EXISTS (SELECT 1 FROM pg_catalog.pg_depend AS m WHERE m.classid ${EQUALS} ${catalogOid("pg_proc")} ` +
  `AND m.objid ${EQUALS} ${alias}.oid AND m.deptype ${EQUALS} 'e' AND (SELECT e.extname ` +
  `FROM pg_catalog.pg_extension AS e WHERE e.oid ${EQUALS} m.refobjid) ${isAnyOf(names)} OFFSET 0)`;

/** Ignores the support functions of an aggregate. */
export const isTrustedImmutable = (alias: string): string =>
  `(${alias}.provolatile ${EQUALS} 'i' AND NOT ${alias}.prosecdef ` +
  `AND (${compiled(alias)} OR ${inExtension(alias, immutableExtensions)}))`;

/** The result depends only on the arguments. */
export const isPure = (alias: string): string =>
  `(${isTrustedImmutable(alias)} AND NOT ${aggregateCalls(alias, `NOT ${isTrustedImmutable("f")}`)})`;

/**
 * The result may also be random or depend on settings. set_limit() of pg_trgm changes a setting, and
 * ST_AsGeoJSON() has a STABLE overload.
 */
export const isTableFree = (alias: string): string =>
  `(${isPure(alias)} OR ${compiled(alias)} AND (` +
  `NOT ${isUserDefined(alias)} AND ${alias}.proname ${isAnyOf(tableFreeBuiltins)} ` +
  `OR ${alias}.proname OPERATOR(pg_catalog.<>) 'set_limit' AND ${inExtension(alias, tableFreeExtensions)} ` +
  `OR ${alias}.proname ${EQUALS} 'st_asgeojson' AND ${inExtension(alias, ["postgis"])}))`;

/** A WITH query that evaluates `isTableFree` once per function, not once per trigger or default. */
export const checkedFunctions =
  `checked AS (SELECT p.oid, p.proname, ${isTableFree("p")} AS table_free FROM pg_catalog.pg_proc AS p ` +
  `WHERE ${isUserDefined("p")} OR p.proname ${isAnyOf(tableFreeBuiltins)})`;
