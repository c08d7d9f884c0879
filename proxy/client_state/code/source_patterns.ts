/**
 * SQL expressions for searching function source. Those in `sessionStateSql` run with the client's
 * search_path, so their operators are schema-qualified.
 */
import { catalogOid, EQUALS } from "../../cache/catalog_names.ts";

/** Whether the object was created after initdb, whose OIDs end below 16384. */
export const isUserOid = (oid: string): string => `${oid} OPERATOR(pg_catalog.>=) '16384'`;

/** Whether the row `function` of pg_proc belongs neither to PostgreSQL nor to an extension. */
export const isUserFunction = `function.oid >= 16384 AND NOT EXISTS (SELECT FROM pg_catalog.pg_depend
  WHERE classid = function.tableoid AND objid = function.oid AND deptype = 'e')`;

export const isPermanent = (schema: string): string =>
  `NOT ${schema} ${EQUALS} ANY (SELECT oid FROM pg_catalog.pg_namespace WHERE nspname OPERATOR(pg_catalog.~) '^pg_temp_')`;

/** Whether a pg_rewrite row is user-defined and permanent. */
export const isPermanentRule = `${isUserOid("oid")} AND (SELECT ${isPermanent("relnamespace")} FROM pg_catalog.pg_class WHERE oid ${EQUALS} ev_class)`;

/** Names that would need encoding conversion share the key "". PostgreSQL truncates names at 63 bytes. */
export const nameKey = (name: string): string =>
  /^[ -~]+$/.test(name.slice(0, 63)) ? name.slice(0, 63) : "";
export const nameKeySql = (column: string): string =>
  `CASE WHEN ${column} ~ '^[ -~]+$' THEN ${column}::pg_catalog.text ELSE '' END`;

/** Whether the dependent object in a row of pg_depend is in one of these catalogs. */
export const isInCatalogs = (catalogs: readonly string[]): string =>
  `classid ${EQUALS} ANY (ARRAY[${catalogs.map(catalogOid).join(", ")}])`;

/** An SQL expression: `prosrc` without its comments. The first group is a string, which stays. */
export const sourceWithoutComments = String.raw`pg_catalog.regexp_replace(prosrc,
  $pgpool$('[^']*')|--[^\n]*|/\*(?:[^*]|\*+[^*/])*\*+/$pgpool$, $pgpool$\1 $pgpool$, 'g')`;

/** What comes before a statement in SQL or PL/pgSQL. */
const statementStart = String.raw`(^|;|\m(begin|then|else|loop)\M)\s*`;

/** The arguments of a call, with parentheses up to three levels deep. */
const anyArguments = [1, 2, 3].reduce((inner) => String.raw`(?:[^()]|\(${inner}\))*`, "[^()]*");

/**
 * A prefilter for code that probably changes session state, used until `analyzeCode` has seen it.
 * `set_config` counts unless its last argument is a literal `true`.
 */
export const settingPattern =
  String.raw`set_config"?\s*\((?!${anyArguments},\s*true\s*(?:::\s*\w+\s*)?\))|setseed|advisory_lock` +
  String.raw`|${statementStart}set\s+(?!\s|local\s)`;
