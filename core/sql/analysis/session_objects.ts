/**
 * Detects reads of session-local objects other than tables: temporary types and functions, cursors
 * and settings.
 */

import type { FunctionName, RelationName, TaggedNode } from "../syntax/parse_tree.ts";
import type { Statement } from "../syntax/statement.ts";
import { changesNoTable, primaryFunctions, showsServerState } from "./builtin_functions.ts";
import { revealsServerRole, scanTree, type TreeScan, writingTags } from "./tree_scan.ts";

/** Frequent functions that use only their arguments, the clock or settings. */
const statelessFunctions: ReadonlySet<string> = new Set([
  ...["count", "sum", "avg", "min", "max", "array_agg", "string_agg", "bool_and", "bool_or"],
  ...["row_number", "rank", "dense_rank", "lag", "lead", "first_value", "last_value", "ntile"],
  ...["lower", "upper", "length", "char_length", "substring", "substr", "left", "right", "trim"],
  ...["btrim", "ltrim", "rtrim", "replace", "concat", "concat_ws", "position", "strpos", "md5"],
  ...["split_part", "lpad", "rpad", "repeat", "reverse", "format", "to_char", "to_date", "like"],
  ...["to_timestamp", "to_number", "now", "clock_timestamp", "date_trunc", "date_part", "extract"],
  ...["age", "make_date", "abs", "round", "ceil", "ceiling", "floor", "mod", "power", "sqrt"],
  ...["greatest", "least", "generate_series", "unnest", "array_length", "cardinality", "random"],
  ...["json_build_object", "jsonb_build_object", "json_agg", "jsonb_agg", "to_json", "to_jsonb"],
  ...["json_build_array", "jsonb_build_array", "row_to_json", "timezone", "version"],
  ...["current_setting", "inet_server_addr", "inet_server_port", "pg_is_in_recovery"],
]);

/** Whether the name is that of a built-in function that modifies no tables. */
export const isReadOnlyBuiltin = ({ schema, name }: FunctionName): boolean =>
  (schema === undefined || schema === "pg_catalog") &&
  (statelessFunctions.has(name) || sessionFunctions.has(name) || changesNoTable(name));

/** Functions that may run user code, which can change any session state. */
export const possibleUserFunctions = (
  functions: readonly FunctionName[],
): readonly FunctionName[] => functions.filter((called) => !isReadOnlyBuiltin(called));

/** Each name before a parenthesis, in the form of the catalogs. */
const callInCode = /((?<![\w$])[a-z_][\w$]*|"(?:[^"]|""){1,200}")\s*\(/gi;

/** The functions that the code of a DO block may call, in any schema. */
export function calledInCode(code: string): readonly string[] {
  const names = new Set<string>();
  for (const [, name = ""] of code.matchAll(callInCode)) {
    names.add(name.startsWith('"') ? name.slice(1, -1).replaceAll('""', '"') : name.toLowerCase());
  }
  return [...names];
}

/** Names in a statement, other than those of tables, that may refer to temporary objects. */
export type IndirectTempAccess = "nothing" | "functions" | "types";

export function indirectTempAccess(
  functions: readonly FunctionName[],
  builtinTypesOnly: boolean,
): IndirectTempAccess {
  if (!builtinTypesOnly) return "types";
  return functions.some(({ name }) => !statelessFunctions.has(name)) ? "functions" : "nothing";
}

/** The results of these functions depend on the session of the server. */
const sessionFunctions: ReadonlySet<string> = new Set([
  ...["pg_listening_channels", "current_schema", "current_schemas"],
]);
const sessionViews: ReadonlySet<string> = new Set(["pg_cursors"]);

/** Whether a read needs the session on the primary: cursors, channels, settings of extensions. */
export function readsSessionState(
  statement: Statement,
  { tables, functions, readsDynamicSetting }: TreeScan,
): boolean {
  if (readsDynamicSetting) return true; // such as transaction_read_only, which is always on for a standby
  if (statement.kind === "show") return statement.name.includes(".");
  if (tables.some(({ name }) => sessionViews.has(name))) return true;
  return functions.some(({ schema, name }) => schema === "pg_temp" || sessionFunctions.has(name));
}

/**
 * Whether the query calls currval() or lastval() without an earlier write. `scan` covers the first
 * statement.
 */
export function readsCurrval(all: readonly TaggedNode[], scan: TreeScan): boolean {
  for (const raw of all) {
    const { functions } = raw === all[0] ? scan : scanTree(raw.node);
    if (functions.some(({ name }) => name === "currval" || name === "lastval")) return true;
    if (writingTags.has(raw.tag)) break;
  }
  return false;
}

/** Whether only the primary can run the statement, or returns the right result. */
export function needsPrimary(
  statement: Statement,
  { functions, readsServerRole }: TreeScan,
): boolean {
  if (readsServerRole) return true;
  if (statement.kind === "show") return revealsServerRole(statement.name);
  return functions.some(({ name }) => primaryFunctions.has(name) || showsServerState(name));
}

/**
 * Whether this is SHOW of a transaction characteristic or its default. A standby would return another value,
 * because it gets neither READ WRITE nor SERIALIZABLE.
 */
export const showsTransaction = (statement: Statement): boolean =>
  statement.kind === "show" && /^(?:default_)?transaction_/.test(statement.name);

/** Whether only the view of prepared statements is read. */
export const showsPrepared = (tables: readonly RelationName[]): boolean =>
  tables.length > 0 && tables.every(({ name }) => name === "pg_prepared_statements");
