/**
 * Catalog lookups of the query cache and their result parsers. Lookups are batched in a one-row
 * SELECT on the session's connection. As in relcache.ts, names and operators are schema-qualified,
 * and no name causes an error.
 */

import { primaryTimelineSql, standbyTimelineSql } from "../../core/cluster/servers/timeline.ts";
import type {
  FunctionName,
  RelationName,
  StatementAnalysis,
} from "../../core/sql/analysis/analyze.ts";
import { writingFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { isPureBody, pureFunctions } from "../../core/sql/analysis/cache_analysis.ts";
import { accessesNoTable, tablesWrittenBy } from "../../core/sql/analysis/trigger_code.ts";
import { convertNames, fromHex, inHexIf } from "../../core/sql/syntax/any_encoding.ts";
import { isComparableName, qualifiedName, unqualified } from "../../core/sql/syntax/parse_tree.ts";
import { selectWithoutJit } from "../../core/sql/syntax/without_jit.ts";
import { UTF8 } from "../../core/wire/encodings.ts";
import type { CacheLookup } from "../routing/catalog_lookups.ts";
import { catalogAccessSql } from "./catalog_access.ts";
import {
  catalogOid,
  EQUALS,
  functionExists,
  functionFrom,
  indexLookup,
  relationExists,
} from "./catalog_names.ts";
import { underlyingRelationsSql } from "./catalog_sql.ts";
import { ddlFunctionsSql, ddlNamesOf } from "./ddl_functions.ts";
import {
  aggregateCalls,
  checkedFunctions,
  compiled,
  isPure,
  isTableFree,
  isTrustedImmutable,
  isUserDefined,
  SPATIAL_REF_SYS,
} from "./trusted_functions.ts";

/**
 * The properties of the relations of this name. They include those of all relations read through
 * views, inheritance and policies.
 */
export type RelationTraits = {
  /** Whether it is a system catalog or view, reads one, or is a sequence. */
  readonly isSystem: boolean;
  /** Whether it is a foreign table, whose rows may change elsewhere. */
  readonly isForeign: boolean;
  /** Whether it has row-level security, so that the result depends on the user. */
  readonly hasRowSecurity: boolean;
  /** The functions that its views and policies call; undefined if they cannot be looked up. */
  readonly functions: readonly FunctionName[] | undefined;
  /** Whether results are cached only if cache_safe_memqcache_table_list has the table. */
  readonly needsSafeList: boolean;
  /** The `tableKey` of each table that is read. Qualified only if the relation's name is. */
  readonly names: readonly string[];
};

export type FunctionEffect =
  /**
   * The result depends only on the arguments, and the function runs no user's code that could read tables.
   */
  | "plain"
  /** A read-only built-in function, or one that accesses no table. Its result may change. */
  | "reads"
  /** A user's function that is not volatile, but may change settings. */
  | "runs"
  /** The function may change anything. */
  | "writes";

/** Tables are identified by `tableKey`. */
export type DatabaseInfo = {
  readonly overridesBuiltins: boolean;
  /**
   * Tables with triggers or rules, views, foreign tables and the like. A write to one of them may change
   * any table.
   */
  readonly opaqueTables: readonly string[];
  /** Parent and child. */
  readonly inheritance: readonly (readonly [string, string])[];
  /** Pairs of tables where a change of the first also changes the second: by a foreign key, or a trigger. */
  readonly cascades: readonly (readonly [string, string])[];
  /** Users' functions that take a row, and so can be called like a column: `t.f`. */
  readonly rowFunctions: readonly string[];
  /** Functions that run DDL, and tables with such a trigger. */
  readonly ddlNames?: readonly string[];
  /** Functions whose overloads all access no table and change no setting. */
  readonly tableFreeFunctions?: readonly string[];
};

// ---------------------------------------------------------------- results

/** Must be applied to each column first: see `inAnyEncoding`. */
export const decodeColumn = (column: string | null | undefined): string | null | undefined =>
  fromHex(column) ?? column;

/** The `pids` missing from the result of a `processes` lookup. */
export function exitedProcesses(
  pids: readonly number[],
  result: string | null | undefined,
): readonly number[] {
  if (result === undefined) return [];
  const running = result?.split(",").map(Number) ?? [];
  return pids.filter((pid) => !running.includes(pid));
}

/** Undefined for an invalid result, in which case nothing is cached. */
export function parseDatabaseInfo(json: string | null | undefined): DatabaseInfo | undefined {
  const value = parsed(json);
  if (typeof value !== "object" || value === null) return undefined;
  const {
    overridesBuiltins,
    opaqueTables,
    inheritance,
    cascades,
    triggers,
    rowFunctions,
    ddlFunctions,
    tableFreeFunctions,
  } = value as {
    readonly [field: string]: unknown;
  };
  if (typeof overridesBuiltins !== "boolean") return undefined;
  const { sources, callers } = (ddlFunctions ?? {}) as { readonly [field: string]: unknown };
  const ddlNames = ddlNamesOf(pairsOf(sources), pairsOf(callers));
  const result = {
    overridesBuiltins,
    opaqueTables: [...namesOf(opaqueTables)],
    inheritance: pairsOf(inheritance),
    cascades: [...pairsOf(cascades)],
    rowFunctions: namesOf(rowFunctions),
    ...(ddlNames.length > 0 && { ddlNames }),
    ...(Array.isArray(tableFreeFunctions) && { tableFreeFunctions: namesOf(tableFreeFunctions) }),
  };
  const known = {
    opaqueTables: new Set(result.opaqueTables.map(unqualified)),
    tableFreeFunctions: new Set(result.tableFreeFunctions),
  };
  for (const [code, tables] of triggerSourcesOf(triggers)) {
    // The code may use a user-defined operator or cast.
    const written = overridesBuiltins ? undefined : tablesWrittenBy(code, known);
    if (written === undefined) for (const table of tables) result.opaqueTables.push(table);
    else
      for (const name of written) for (const table of tables) result.cascades.push([table, name]);
  }
  const names = [...result.opaqueTables, ...result.inheritance.flat(), ...result.cascades.flat()];
  return names.every(isComparableName) ? result : undefined;
}

function parsed(json: string | null | undefined): unknown {
  try {
    return typeof json === "string" ? JSON.parse(json) : undefined;
  } catch {
    return undefined;
  }
}

/** Each item is a name, or a schema and a name, which yield a key. */
function namesOf(value: unknown): readonly string[] {
  if (!Array.isArray(value)) return [];
  return value
    .map((item) => (Array.isArray(item) ? qualifiedName(item[0], item[1]).key : item))
    .filter((item) => typeof item === "string");
}

function pairsOf(value: unknown): readonly (readonly [string, string])[] {
  if (!Array.isArray(value)) return [];
  return value.flatMap((item): [string, string][] => {
    const [from, to] = namesOf(item);
    return from !== undefined && to !== undefined ? [[from, to]] : [];
  });
}

/** Each trigger source with its tables. */
function triggerSourcesOf(value: unknown): readonly (readonly [string, readonly string[]])[] {
  if (!Array.isArray(value)) return [];
  return value.flatMap((item): [string, readonly string[]][] => {
    const [code, tables] = Array.isArray(item) ? item : [];
    return typeof code === "string" ? [[code, namesOf(tables)]] : [];
  });
}

/** Each function needs a lookup, and there may be one per tenant schema. */
const RELATION_FUNCTIONS_MAX = 32;

/**
 * Parses flags, a space, a JSON array of tables, a tab, and one of functions. A missing result or
 * incomparable names make the relation uncacheable.
 */
export function parseRelationTraits(result: string | null | undefined): RelationTraits {
  const [flags = "", ...rest] = (result ?? "").split(" ");
  const [tables, calls] = rest.join(" ").split("\t").map(parsed);
  const names = namesOf(tables);
  const functions = pairsOf(calls).map(([schema, name]) => qualifiedName(schema, name));
  // Sessions with any client encoding must be able to look them up.
  const canLookUp =
    functions.length <= RELATION_FUNCTIONS_MAX &&
    functions.every(({ key }) => /^\p{ASCII}*$/u.test(key));
  const isUnknown = result === null || result === undefined || !names.every(isComparableName);
  return {
    isSystem: isUnknown || /[sq]/.test(flags),
    isForeign: flags.includes("f"),
    hasRowSecurity: flags.includes("r"),
    functions: canLookUp ? functions : undefined,
    needsSafeList: /[vmu]/.test(flags),
    names,
  };
}

/** `analyze` determines what the body of an immutable SQL function reads. */
export function parseFunctionEffect(
  result: string | null | undefined,
  analyze: (sql: string) => StatementAnalysis,
): FunctionEffect {
  if (result === "p") return "plain";
  if (result?.startsWith("i") || result?.startsWith("s")) {
    const body = bodyOf(result.slice(1));
    if (result.startsWith("i") && isPureBody(body, analyze(body).cache)) return "plain";
    return accessesNoTable(body) ? "reads" : "runs";
  }
  if (result === "u") return "runs";
  return result === "r" ? "reads" : "writes";
}

/** For an SQL-standard body the lookup returns the whole definition. */
function bodyOf(source: string): string {
  const [, returned, block] =
    /^CREATE OR REPLACE FUNCTION .*?\n(?:RETURN (.*)|BEGIN ATOMIC\n(.*)\nEND)\s*$/s.exec(source) ??
    [];
  return block ?? (returned === undefined ? source : `SELECT ${returned}`);
}

/**
 * The part of the cache key for the session's user and settings; undefined when its results cannot be
 * cached.
 */
export function settingsKey(result: string | null | undefined): string | undefined {
  const [encoding, key] = (result ?? "").split(" ");
  // With another encoding names could not be compared.
  return encoding === "UTF8" && key !== undefined && key.length > 0 ? key : undefined;
}

/** Whether the database lookup is likely to succeed with these settings. */
export const mayReadDatabase = (result: string | null | undefined): boolean =>
  result?.split(" ")[2] !== "f";

// ---------------------------------------------------------------- SQL

/** A SELECT with one column per lookup, in order. */
export function cacheSql(lookups: readonly CacheLookup[], encoding = UTF8): string {
  const columns = lookups.map(expressionOf);
  const encoded = encoding === UTF8 ? columns : columns.map(inAnyEncoding);
  const readsCatalogs = lookups.some(
    ({ kind }) => kind === "database" || kind === "relation" || kind === "function",
  );
  const sql = readsCatalogs ? selectWithoutJit(encoded) : `SELECT ${encoded.join(", ")}`;
  return convertNames(encoding, sql);
}

/**
 * Returns hex-encoded UTF-8, since results are shared and the client encoding may lack some
 * characters.
 */
const inAnyEncoding = (expression: string): string =>
  inHexIf("OPERATOR(pg_catalog.<>) ALL ('{SQL_ASCII,MULE_INTERNAL}')", expression);

function expressionOf(lookup: CacheLookup): string {
  switch (lookup.kind) {
    case "settings":
      return settingsSql;
    case "database":
      return databaseSql;
    case "relation":
      return relationSql(lookup.relation);
    case "function":
      return functionSql(lookup.function);
    case "catalog_access":
      return catalogAccessSql;
    case "position":
      return (
        "CASE WHEN pg_catalog.pg_is_in_recovery() THEN NULL " +
        `ELSE pg_catalog.concat(pg_catalog.pg_current_wal_insert_lsn(), ' ', ${primaryTimelineSql}) END`
      );
    case "replayed":
      return `pg_catalog.concat(pg_catalog.pg_last_wal_replay_lsn(), ' ', ${standbyTimelineSql})`;
    case "processes":
      // A transaction keeps its first view of pg_stat_activity, which lacks later processes.
      return (
        "CASE WHEN pg_catalog.pg_stat_clear_snapshot() IS NOT NULL THEN " +
        "(SELECT pg_catalog.string_agg(a.pid::pg_catalog.text, ',') " +
        "FROM pg_catalog.pg_stat_activity AS a WHERE a.pid " +
        `OPERATOR(pg_catalog.=) ANY ('{${lookup.pids.join()}}'::pg_catalog.int4[])) END`
      );
  }
}

/** Settings that do not affect results, such as timeouts. */
const ignoredSettings = [
  ...["application_name", "client_min_messages", "statement_timeout", "lock_timeout"],
  ...["idle_in_transaction_session_timeout", "idle_session_timeout", "transaction_timeout"],
  ...["transaction_isolation", "transaction_read_only", "transaction_deferrable"],
  ...["default_transaction_isolation", "default_transaction_read_only", "track_activities"],
];

/** The catalogs that `databaseSql` reads. */
const databaseCatalogs =
  "aggregate attrdef cast class constraint depend extension inherits language namespace operator proc rewrite trigger".split(
    " ",
  );

/** The session has the privileges for `databaseSql`, and statement_timeout is in whole seconds. */
const mayReadDatabaseSql = [
  ...databaseCatalogs.map(
    (name) => `pg_catalog.has_table_privilege('pg_catalog.pg_${name}', 'SELECT')`,
  ),
  "pg_catalog.current_setting('statement_timeout') OPERATOR(pg_catalog.!~~) '%ms'",
].join(" AND ");

/** All settings of the session that differ from PostgreSQL's defaults. Some users may not read the view pg_settings. */
const settingsSql =
  "(SELECT pg_catalog.concat(pg_catalog.pg_client_encoding(), ' ', pg_catalog.md5(" +
  "pg_catalog.concat_ws(pg_catalog.chr(1), CURRENT_USER, SESSION_USER, " +
  "pg_catalog.string_agg(pg_catalog.concat(s.name, '=', s.setting), pg_catalog.chr(1) ORDER BY s.name))), " +
  `' ', ${mayReadDatabaseSql}) ` +
  `FROM pg_catalog.pg_show_all_settings() AS s WHERE s.context ${EQUALS} ANY ('{user,superuser}'::pg_catalog.text[]) ` +
  "AND s.source OPERATOR(pg_catalog.<>) 'default' " +
  `AND s.name OPERATOR(pg_catalog.<>) ALL ('{${ignoredSettings.join()}}'::pg_catalog.text[]))`;

/** In characters. Longer trigger sources are not analyzed. */
const CODE_MAX = "10000";

const runsUserCode = `(p.provolatile ${EQUALS} 'v' OR p.prosecdef OR NOT (${compiled("p")} OR ${isTrustedImmutable("p")}))`;

const overridesBuiltinsSql =
  "EXISTS (SELECT 1 FROM pg_catalog.pg_operator AS o JOIN pg_catalog.pg_proc AS p " +
  `ON p.oid ${EQUALS} o.oprcode::pg_catalog.oid WHERE ${isUserDefined("o")} ` +
  `AND ${runsUserCode}) ` +
  "OR EXISTS (SELECT 1 FROM pg_catalog.pg_cast AS k JOIN pg_catalog.pg_proc AS p " +
  `ON p.oid ${EQUALS} k.castfunc WHERE ${isUserDefined("k")} ` +
  `AND ${runsUserCode}) ` +
  `OR EXISTS (SELECT 1 FROM pg_catalog.pg_proc AS p WHERE ${isUserDefined("p")} ` +
  `AND NOT ${isPure("p")} ` +
  `AND p.proname ${EQUALS} ANY ('{${[...pureFunctions].join()}}'::pg_catalog.name[]))`;

const joinSchema = (alias: string): string =>
  `JOIN pg_catalog.pg_namespace AS ${alias}n ON ${alias}n.oid ${EQUALS} ${alias}.relnamespace`;

const userRelations =
  "pg_catalog.pg_class AS c JOIN pg_catalog.pg_namespace AS n ON " +
  `n.oid ${EQUALS} c.relnamespace AND n.nspname OPERATOR(pg_catalog.<>) ALL ` +
  "('{pg_catalog,information_schema,pg_toast}'::pg_catalog.name[])";

const tableFreeOids = "(SELECT oid FROM checked WHERE table_free)";

const tableFreeFunctionsSql =
  "SELECT pg_catalog.json_agg(proname) FROM (SELECT proname FROM checked " +
  "GROUP BY proname HAVING pg_catalog.bool_and(table_free)) AS names";

/** pg_depend omits built-in functions. */
const callsFunction = (catalog: string, owner: string): string =>
  `EXISTS (SELECT 1 FROM pg_catalog.${catalog} AS x JOIN pg_catalog.pg_depend AS d ` +
  `ON d.classid ${EQUALS} ${catalogOid(catalog)} AND d.objid ${EQUALS} x.oid ` +
  `AND d.refclassid ${EQUALS} ${catalogOid("pg_proc")} WHERE x.${owner} ${EQUALS} c.oid ` +
  `AND NOT d.refobjid ${EQUALS} ANY ${tableFreeOids})`;

const hasReadableSource =
  `EXISTS (SELECT 1 FROM pg_catalog.pg_language AS l WHERE l.oid ${EQUALS} p.prolang ` +
  `AND l.lanname ${EQUALS} 'plpgsql') AND pg_catalog.length(p.prosrc) OPERATOR(pg_catalog.<) ${CODE_MAX}`;

/** Its function cannot be analyzed, or its WHEN condition calls a user-defined function. */
const isOpaqueTrigger =
  `(NOT (${hasReadableSource} OR p.oid ${EQUALS} ANY ${tableFreeOids}) OR t.tgqual IS NOT NULL AND EXISTS ` +
  `(SELECT 1 FROM pg_catalog.pg_depend AS d WHERE d.classid ${EQUALS} ${catalogOid("pg_trigger")} ` +
  `AND d.objid ${EQUALS} t.oid AND d.refclassid ${EQUALS} ${catalogOid("pg_proc")} ` +
  "AND d.refobjid OPERATOR(pg_catalog.<>) t.tgfoid))";

/** Grouped by source, since one function may serve all tables. */
const triggersSql =
  "SELECT pg_catalog.json_agg(pg_catalog.json_build_array(known.code, known.tables)) FROM (SELECT " +
  "p.prosrc AS code, pg_catalog.json_agg(ARRAY[cn.nspname, c.relname]) AS tables " +
  "FROM pg_catalog.pg_trigger AS t " +
  `JOIN pg_catalog.pg_class AS c ON c.oid ${EQUALS} t.tgrelid ${joinSchema("c")} JOIN pg_catalog.pg_proc AS p ` +
  `ON p.oid ${EQUALS} t.tgfoid WHERE NOT t.tgisinternal AND ${hasReadableSource} GROUP BY p.prosrc) AS known`;

const opaqueTablesSql =
  `SELECT pg_catalog.json_agg(ARRAY[n.nspname, c.relname]) FROM ${userRelations} ` +
  `WHERE c.relkind ${EQUALS} ANY ('{v,f}'::pg_catalog."char"[]) OR c.relname ${EQUALS} '${SPATIAL_REF_SYS}' ` +
  "OR EXISTS (SELECT 1 FROM pg_catalog.pg_trigger AS t JOIN pg_catalog.pg_proc AS p " +
  `ON p.oid ${EQUALS} t.tgfoid WHERE t.tgrelid ${EQUALS} c.oid AND NOT t.tgisinternal ` +
  `AND ${isOpaqueTrigger}) ` +
  `OR EXISTS (SELECT 1 FROM pg_catalog.pg_rewrite AS r WHERE r.ev_class ${EQUALS} c.oid ` +
  "AND r.ev_type OPERATOR(pg_catalog.<>) '1') " +
  `OR ${callsFunction("pg_attrdef", "adrelid")} OR ${callsFunction("pg_constraint", "conrelid")}`;

/**
 * The OIDs are record, "any", anyelement, anynonarray, anycompatible and anycompatiblenonarray. OR
 * instead of UNION would be quadratic once the relations exceed work_mem.
 */
const rowFunctionsSql =
  "SELECT pg_catalog.json_agg(DISTINCT p.proname::pg_catalog.text) FROM pg_catalog.pg_proc AS p " +
  `WHERE ${isUserDefined("p")} AND p.proargtypes[0] ${EQUALS} ANY (SELECT c.reltype FROM pg_catalog.pg_class AS c ` +
  "UNION ALL SELECT pg_catalog.unnest('{2249,2276,2283,2776,5077,5079}'::pg_catalog.oid[]))";

const pairSql =
  "SELECT pg_catalog.json_agg(pg_catalog.json_build_array(ARRAY[an.nspname, a.relname], ARRAY[bn.nspname, b.relname]))";
const pairFrom = (catalog: string, from: string, to: string): string =>
  `FROM pg_catalog.${catalog} AS x JOIN pg_catalog.pg_class AS a ON a.oid ${EQUALS} x.${from} ` +
  `JOIN pg_catalog.pg_class AS b ON b.oid ${EQUALS} x.${to} ${joinSchema("a")} ${joinSchema("b")}`;
const hasReferentialAction = (column: string): string =>
  `x.${column} ${EQUALS} ANY ('{c,n,d}'::pg_catalog."char"[])`;

const databaseSql =
  `(WITH ${checkedFunctions} SELECT ` +
  `pg_catalog.json_build_object('overridesBuiltins', ${overridesBuiltinsSql}, 'opaqueTables', (${opaqueTablesSql}), ` +
  `'triggers', (${triggersSql}), 'rowFunctions', (${rowFunctionsSql}), 'ddlFunctions', (${ddlFunctionsSql}), ` +
  `'tableFreeFunctions', (${tableFreeFunctionsSql}), ` +
  `'inheritance', (${pairSql} ${pairFrom("pg_inherits", "inhparent", "inhrelid")}), ` +
  `'cascades', (${pairSql} ${pairFrom("pg_constraint", "confrelid", "conrelid")} ` +
  `WHERE x.contype ${EQUALS} 'f' AND (${hasReferentialAction("confdeltype")} OR ${hasReferentialAction("confupdtype")}))))`;

/**
 * Whether the view `c` calls current_setting(), whose two OIDs are the same in all versions, or a user's function with that in its
 * name. pg_get_viewdef() would run the operators of the client's search_path.
 */
const readsSetting =
  "(SELECT pg_catalog.bool_or(r.ev_action::pg_catalog.text OPERATOR(pg_catalog.~) ':funcid (2077|3294) ' OR " +
  "(SELECT pg_catalog.bool_or(d.refobjid::pg_catalog.regproc::pg_catalog.text OPERATOR(pg_catalog.~) 'current_setting') " +
  `FROM pg_catalog.pg_depend AS d WHERE d.classid ${EQUALS} ${catalogOid("pg_rewrite")} AND d.objid ${EQUALS} r.oid ` +
  `AND d.refclassid ${EQUALS} ${catalogOid("pg_proc")})) FROM pg_catalog.pg_rewrite AS r WHERE r.ev_class ${EQUALS} c.oid)`;

/** A FROM item and WHERE clause for the OIDs in `target` on which the row `x` of `catalog` depends. */
const dependenciesOf = (catalog: string, target: string): string =>
  `LATERAL (SELECT refclassid, refobjid FROM pg_catalog.pg_depend WHERE classid ${EQUALS} ${catalogOid(catalog)} ` +
  `AND objid ${EQUALS} x.oid OFFSET 0) AS d WHERE d.refclassid ${EQUALS} ${catalogOid(target)}`;

const policies = `${indexLookup("pg_policy", "polrelid", "b.oid")} AS x`;
const appliesToSelect = `x.polcmd ${EQUALS} ANY ('{r,*}')`;
const policyTablesSql = `SELECT d.refobjid FROM ${policies}, ${dependenciesOf("pg_policy", "pg_class")} AND ${appliesToSelect}`;

/**
 * Needs no privilege on pg_proc. Policies are searched by parse tree, because pg_depend omits built-in
 * functions such as query_to_xml().
 */
const calledFunctionsSql =
  `SELECT pg_catalog.json_agg((pg_catalog.pg_identify_object_as_address(${catalogOid("pg_proc")}, oid, 0)).object_names) ` +
  `FROM (SELECT d.refobjid FROM below AS b, ${indexLookup("pg_rewrite", "ev_class", "b.oid")} AS x, ` +
  `${dependenciesOf("pg_rewrite", "pg_proc")} AND b.relkind ${EQUALS} 'v' UNION ` +
  "SELECT (pg_catalog.regexp_matches(tree, ':(?:funcid|aggfnoid|winfnoid) ([0-9]+)', 'g'))[1]::pg_catalog.oid " +
  `FROM (SELECT DISTINCT x.polqual::pg_catalog.text FROM below AS b, ${policies} WHERE ${appliesToSelect}) AS quals (tree)) AS called (oid)`;

function relationSql({ schema, name }: RelationName): string {
  const isSystem =
    `${relationExists(name)} AND n.nspname ${EQUALS} ANY ` +
    "('{pg_catalog,information_schema}'::pg_catalog.name[]))";
  const found = (condition: string, flag: string): string =>
    `(SELECT '${flag}' FROM whole WHERE ${condition} LIMIT 1)`;
  const tableName =
    schema === undefined ? "DISTINCT relname::pg_catalog.text" : "ARRAY[nspname, relname]";
  const kind = (flags: string): string =>
    `relkind ${EQUALS} ANY ('{${flags}}'::pg_catalog."char"[])`;
  return (
    `CASE WHEN ${isSystem} THEN 's []' ELSE (WITH RECURSIVE ${underlyingRelationsSql(name, schema, policyTablesSql)}, ` +
    "whole AS (SELECT b.relkind, b.relpersistence, c.relname, n.nspname, " +
    // pg_settings omits custom settings, such as a web application's user id.
    `(c.relrowsecurity OR (c.relkind ${EQUALS} 'v' AND ${readsSetting})) AS relrowsecurity ` +
    `FROM below AS b, ${indexLookup("pg_class", "oid", "b.oid")} AS c, ` +
    `${indexLookup("pg_namespace", "oid", "c.relnamespace")} AS n) ` +
    "SELECT pg_catalog.concat(" +
    `${found(`nspname ${EQUALS} ANY ('{pg_catalog,information_schema}'::pg_catalog.name[])`, "s")}, ` +
    `${found(kind("S"), "q")}, ${found(kind("f"), "f")}, ${found(kind("v,m"), "v")}, ` +
    `${found(`relpersistence ${EQUALS} 'u'`, "u")}, ${found("relrowsecurity", "r")}, ' ', ` +
    `(SELECT pg_catalog.json_agg(${tableName}) FROM whole), ` +
    `pg_catalog.chr(9), (${calledFunctionsSql}))) END`
  );
}

/** An immutable SQL function (language 14) with the caller's privileges and settings. */
const immutableSql =
  `p.provolatile ${EQUALS} 'i' AND p.prolang ${EQUALS} 14::pg_catalog.oid ` +
  "AND NOT p.prosecdef AND p.proconfig IS NULL";

/** A non-volatile SQL or PL/pgSQL function whose defaults are constants. */
const isAnalyzable =
  `${isUserDefined("p")} AND p.provolatile OPERATOR(pg_catalog.<>) 'v' ` +
  `AND (p.prolang ${EQUALS} 14::pg_catalog.oid OR ${hasReadableSource}) ` +
  "AND (p.proargdefaults::pg_catalog.text OPERATOR(pg_catalog.~) '[{](?!CONST )') IS NOT TRUE";

function functionSql(called: FunctionName): string {
  if (called.schema === "pg_temp") return "'w'"; // a temporary function, about which nothing is known
  const found = functionExists(called);
  const harmless =
    `(NOT ${isUserDefined("p")} AND p.proname OPERATOR(pg_catalog.<>) ` +
    `ALL ('{${writingFunctions.join()}}'::pg_catalog.name[]))`;
  const body =
    `(SELECT CASE WHEN pg_catalog.count(*) ${EQUALS} 1 AND pg_catalog.bool_and(${isAnalyzable} AND NOT ${isTrustedImmutable("p")}) ` +
    `THEN pg_catalog.max(pg_catalog.concat(CASE WHEN ${immutableSql} THEN 'i' ELSE 's' END, ` +
    "CASE WHEN p.prosrc OPERATOR(pg_catalog.=) '' " +
    `THEN pg_catalog.pg_get_functiondef(p.oid) ELSE p.prosrc END)) END ${functionFrom(called)})`;
  return (
    `COALESCE(${body}, CASE WHEN NOT ${found}) THEN 'w' ` +
    `WHEN ${found} AND (p.provolatile ${EQUALS} 'v' OR ${isUserDefined("p")} ` +
    `AND ${aggregateCalls("p", `f.provolatile ${EQUALS} 'v'`)}) AND NOT ${harmless}) THEN 'w' ` +
    `WHEN ${found} AND ${isUserDefined("p")} AND NOT ${isTableFree("p")}) THEN 'u' ` +
    `WHEN ${found} AND (p.provolatile OPERATOR(pg_catalog.<>) 'i' OR p.prosecdef)) ` +
    "THEN 'r' ELSE 'p' END)"
  );
}
