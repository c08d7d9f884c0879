/**
 * Searches a parse tree for what routing and the query cache need: tables, functions, locks and settings.
 */

import { withItem } from "../../base/shared_empty.ts";
import {
  anyField,
  type Constant,
  childList,
  childNode,
  constantOf,
  emptyNode,
  type FunctionName,
  flagField,
  functionOf,
  isNode,
  nameParts,
  numberField,
  type RelationName,
  relationOf,
  type TreeNode,
  tagged,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import { isTimeWord } from "../syntax/time_expressions.ts";
import { transactionTimeFunctions } from "./builtin_functions.ts";
import { type Reference, rowEvents, type WriteEvent } from "./code/references.ts";

/** Lifetime of a setting applied only on the server that runs the statement. */
export type NodeSettingScope = "nothing" | "transaction" | "session";

/** What a statement, or a call of set_config(), does to a setting. */
export type SettingChange = {
  /** In lower case. "" stands for all settings that RESET ALL resets; undefined for a name that is computed. */
  readonly name: string | undefined;
  /** The `n` of `set_config($n, …)`. */
  readonly nameParameter?: number | undefined;
  /** Likewise for the value, and what a Bind has supplied for it. */
  readonly valueParameter?: number | undefined;
  readonly boundValue?: string | undefined;
  /** `maybe_reset`: set_config() with NULL, which may never be evaluated. */
  readonly to: "value" | "reset" | "maybe_reset";
  readonly isLocal: boolean;
  /** Made by set_config(). The statement may succeed without evaluating the call. */
  readonly isCall?: boolean;
  /** The new value, if it can be derived from the SQL. */
  readonly value?: string | undefined;
  /** The argument of a SET, if it has the same result in every session. */
  readonly argument?: string | undefined;
};

/** PostgreSQL folds only ASCII case in setting names. */
export const settingName = (name: string): string =>
  name.replace(/[A-Z]+/g, (letters) => letters.toLowerCase());

const transactionModes: ReadonlySet<string> = new Set([
  ...["transaction", "transaction snapshot"],
  ...["transaction_isolation", "transaction_read_only", "transaction_deferrable"],
]);

/** Whether a SET of this name ends with its transaction even without LOCAL. transaction_timeout does not. */
export const isTransactionMode = (name: string): boolean => transactionModes.has(name);

export type TreeScan = {
  /** Every table reference, in no particular order and without repetition. */
  readonly tables: readonly RelationName[];
  readonly functions: readonly FunctionName[];
  /**
   * What may run a function without a call: operators, `::` for any cast, the names of types that may be
   * user-defined, and `.f` for `t.f`.
   */
  readonly mentions: readonly string[];
  /** The targets of INSERT, UPDATE, DELETE and MERGE in the tree, such as in a WITH. */
  readonly targets: readonly RelationName[];
  /** The same, with their events. */
  readonly writes: readonly Reference[];
  /** FOR UPDATE, NO KEY UPDATE, SHARE or KEY SHARE at any depth. */
  readonly locksRows: boolean;
  /** SELECT … INTO at any depth. */
  readonly selectsInto: boolean;
  /** The constant first argument of a pg_terminate_backend(pid[, timeout]) or pg_cancel_backend(pid). */
  readonly signalledPid: number | undefined;
  /** set_config() calls and their widest scope. */
  readonly setConfigCalls: readonly SettingChange[];
  readonly settingScope: NodeSettingScope;
  /** The constant names with a dot for which current_setting() is called, in lower case. */
  readonly customSettings: readonly string[];
  /** Whether current_setting() is called for a name that is not a constant. */
  readonly readsDynamicSetting: boolean;
  /** Whether it is called for a setting that distinguishes a primary from a standby. */
  readonly readsServerRole: boolean;
  /** The highest `$n`; 0 without parameters. */
  readonly lastParameter: number;
  /** Other types may be row types of tables. */
  readonly builtinTypesOnly: boolean;
  /**
   * Whether the result may change although no table has: CURRENT_DATE and the like, TABLESAMPLE, system
   * columns (ctid, xmin, …), and texts that are converted to dates, as they may be 'today'.
   */
  readonly unstable: boolean;
  /** Whether it has now(), CURRENT_TIMESTAMP, the literal 'now' or the like. */
  readonly usesTransactionTime: boolean;
};

/** Distinct names. Builds an index only for long lists. */
export class NameList {
  readonly names: RelationName[] = [];
  #keys: Set<string> | undefined;

  add(name: RelationName): void {
    if (this.#has(name.key)) return;
    this.names.push(name);
    this.#keys?.add(name.key);
    if (this.names.length === 16) this.#keys = new Set(this.names.map(({ key }) => key));
  }

  #has(key: string): boolean {
    if (this.#keys !== undefined) return this.#keys.has(key);
    for (const name of this.names) if (name.key === key) return true;
    return false;
  }
}

const noNames: readonly RelationName[] = [];
const noMentions: readonly string[] = [];

const withName = (names: Set<string> | undefined, name: string): Set<string> =>
  (names ?? new Set<string>()).add(name);

const withOperator = (names: Set<string> | undefined, parts: unknown): Set<string> =>
  withName(names, (Array.isArray(parts) ? nameParts(parts).at(-1) : undefined) ?? "");

/** Statements that change the rows of the table they name. */
export const writingTags: ReadonlySet<string> = new Set([
  "InsertStmt",
  "UpdateStmt",
  "DeleteStmt",
  "MergeStmt",
]);

function withTarget(targets: readonly RelationName[], statement: unknown): readonly RelationName[] {
  const target = isNode(statement) ? relationOf(anyField(statement, "relation")) : undefined;
  return target === undefined ? targets : [...targets, target];
}

const noWrites: readonly Reference[] = [];

/** The writes of the statement itself, without those of its WITH clause. */
export function writesOf(tag: string, statement: unknown): readonly Reference[] {
  if (!isNode(statement)) return noWrites;
  const writes = writingTags.has(tag) || (tag === "CopyStmt" && flagField(statement, "is_from"));
  const target = writes ? relationOf(anyField(statement, "relation")) : undefined;
  if (target === undefined) return noWrites;
  const { schema, name } = target;
  return eventsOf(tag, statement).map((access) => ({ access, schema, name }));
}

function eventsOf(tag: string, statement: TreeNode): readonly WriteEvent[] {
  if (tag === "MergeStmt") return rowEvents;
  if (tag === "UpdateStmt") return ["update"];
  if (tag === "DeleteStmt") return ["delete"];
  const onConflict = childNode(statement, "onConflictClause") ?? emptyNode;
  return textField(onConflict, "action") === "ONCONFLICT_UPDATE"
    ? ["insert", "update"]
    : ["insert"];
}

/** Fields with a RangeVar without its tag, which is a table that the statement uses. */
const bareRelationFields: ReadonlySet<string> = new Set(["relation"]);

/**
 * Visits all nodes under `root`. Pgpool-II skips some (XMLTABLE, SQL/JSON, some statement kinds),
 * so this can only route more to the primary. Iterative, so that deep expressions cannot overflow
 * the stack.
 */
export function scanTree(root: TreeNode): TreeScan {
  const tables = new NameList();
  const functions = new NameList();
  let mentions: Set<string> | undefined;
  let targets = noNames;
  let writes = noWrites;
  let locksRows = false;
  let selectsInto = false;
  let signalledPid: number | undefined;
  let lastParameter = 0;
  let builtinTypesOnly = true;
  let unstable = false;
  let hasTimeValue = false;
  let setConfigCalls: SettingChange[] | undefined;
  let customSettings: Set<string> | undefined;
  let readsDynamicSetting = false;
  let readsServerRole = false;
  // `walkTree` would take three times as long, as it calls a function for each field.
  const pending: unknown[] = [root];
  while (pending.length > 0) {
    const value = pending.pop();
    if (Array.isArray(value)) {
      for (const item of value) if (typeof item === "object") pending.push(item);
      continue;
    }
    if (!isNode(value)) continue;
    for (const field in value) {
      const child = value[field];
      if (typeof child !== "object" || child === null) continue;
      if (field === "LockingClause") locksRows = true;
      else if (field === "intoClause") selectsInto = true;
      else if (field === "RangeVar") addRelation(tables, child);
      else if (field === "FuncCall") {
        addFunction(functions, child);
        signalledPid ??= pidSignalledBy(child);
        const change = setConfigChange(child);
        if (change !== undefined) setConfigCalls = withItem(setConfigCalls, change);
        const setting = currentSettingArgument(child);
        if (setting?.kind === "string" && setting.value.includes("."))
          customSettings = withName(customSettings, settingName(setting.value));
        readsDynamicSetting ||= setting?.kind === "other";
        readsServerRole ||= setting?.kind === "string" && revealsServerRole(setting.value);
      } else if (field === "typeName") {
        const type = typeNameOf(child);
        const isBuiltin = isBuiltinType(type);
        builtinTypesOnly &&= isBuiltin;
        mentions = withName(mentions, "::");
        if (!isBuiltin) mentions.add(type.at(-1) ?? "");
        unstable ||= readsClock(value, child);
      } else if (field === "A_Expr" && isNode(child))
        mentions = withOperator(mentions, child["name"]);
      else if (field === "operName" || field === "useOp") mentions = withOperator(mentions, child);
      else if (field === "ColumnRef" && isNode(child)) {
        const parts = nameParts(childList(child, "fields"));
        const name = parts.at(-1) ?? "";
        unstable ||= systemColumns.has(name);
        if (parts.length > 1) mentions = withName(mentions, `.${name}`);
      } else if (field === "A_Indirection" && isNode(child)) {
        for (const name of nameParts(childList(child, "indirection")))
          mentions = withName(mentions, `.${name}`);
      } else if (field === "ParamRef") lastParameter = Math.max(lastParameter, parameterOf(child));
      else if (field === "A_Const") hasTimeValue ||= isTimeLiteral(child);
      else if (unstableTags.has(field)) {
        unstable = true;
        hasTimeValue ||= field === "SQLValueFunction" && isTimeKeyword(child);
      } else if (bareRelationFields.has(field)) addRelation(tables, child);
      else if (writingTags.has(field)) {
        targets = withTarget(targets, child);
        writes = [...writes, ...writesOf(field, child)];
      }
      pending.push(child);
    }
  }
  return {
    tables: tables.names,
    functions: functions.names,
    mentions: mentions === undefined ? noMentions : [...mentions],
    targets,
    writes,
    locksRows,
    selectsInto,
    signalledPid,
    setConfigCalls: setConfigCalls ?? noChanges,
    settingScope: widestScopeOf(setConfigCalls),
    customSettings: customSettings === undefined ? noMentions : [...customSettings],
    readsDynamicSetting,
    readsServerRole,
    lastParameter,
    builtinTypesOnly,
    unstable,
    usesTransactionTime:
      hasTimeValue || functions.names.some(({ name }) => transactionTimeFunctions.has(name)),
  };
}

function isTimeLiteral(constant: object): boolean {
  const string = isNode(constant) ? childNode(constant, "sval") : undefined;
  return string !== undefined && isTimeWord(textField(string, "sval"));
}

/** The other keywords are CURRENT_USER, CURRENT_SCHEMA and the like. */
const isTimeKeyword = (keyword: object): boolean =>
  isNode(keyword) && /DATE|TIME/.test(textField(keyword, "op"));

const parameterOf = (child: object): number => (isNode(child) ? numberField(child, "number") : 0);

const unstableTags: ReadonlySet<string> = new Set([
  "SQLValueFunction",
  "RangeTableSample",
  "CurrentOfExpr",
]);

/** VACUUM, CLUSTER and row locks change these columns without a change of the row. */
const systemColumns: ReadonlySet<string> = new Set(["ctid", "xmin", "xmax", "cmin", "cmax"]);

const clockTypes: ReadonlySet<string> = new Set([
  ...["date", "time", "timestamp"],
  ...["daterange", "tsrange", "tstzrange"],
]);
const zonedTypes: ReadonlySet<string> = new Set(["timetz", "timestamptz"]);

/**
 * Whether a cast to this type may use the current time, as 'now'::timestamp does. The text of constants is
 * checked elsewhere (`hasRelativeTime`).
 */
function readsClock(parent: TreeNode, type: object): boolean {
  const name = typeNameOf(type).at(-1) ?? "";
  if (zonedTypes.has(name)) return true;
  if (!clockTypes.has(name)) return false;
  const argumentTag = tagged(anyField(parent, "arg"))?.tag;
  return argumentTag !== "A_Const" && argumentTag !== "ParamRef";
}

const typeNameOf = (value: unknown): string[] =>
  isNode(value) ? nameParts(childList(value, "names")) : [];

function addRelation(into: NameList, value: unknown): void {
  const relation = relationOf(value);
  if (relation !== undefined) into.add(relation);
}

function addFunction(into: NameList, value: unknown): void {
  const called = functionOf(value);
  if (called !== undefined) into.add(called);
}

const noChanges: readonly SettingChange[] = [];

/** Undefined unless this is a call of set_config(). */
function setConfigChange(call: unknown): SettingChange | undefined {
  if (!isNode(call) || nameParts(childList(call, "funcname")).at(-1) !== "set_config")
    return undefined;
  const [first, value, last] = childList(call, "args");
  const name = constantOf(first);
  const isLocal = childNode(bareConstant(last), "boolval");
  return {
    name: name.kind === "string" && name.value !== "" ? settingName(name.value) : undefined,
    nameParameter: textParameterOf(first),
    valueParameter: textParameterOf(value),
    to: flagField(bareConstant(value), "isnull") ? "maybe_reset" : "value",
    isLocal: isLocal !== undefined && flagField(isLocal, "boolval"),
    isCall: true,
  };
}

/** The `n` of `$n`, `$n::text` or `$n::varchar`. Other casts may change the value. */
function textParameterOf(value: unknown): number | undefined {
  const cast = unwrap(value, "TypeCast");
  if (cast !== undefined) {
    const type = childNode(cast, "typeName") ?? emptyNode;
    const isText = /^(?:pg_catalog\.)?(?:text|varchar)$/.test(typeNameOf(type).join("."));
    if (!isText || childList(type, "typmods").length > 0) return undefined;
  }
  const parameter = unwrap(cast === undefined ? value : anyField(cast, "arg"), "ParamRef");
  return parameter && parameterOf(parameter);
}

/** The constant, also below a cast. */
function bareConstant(value: unknown): TreeNode {
  const cast = unwrap(value, "TypeCast");
  return unwrap(cast === undefined ? value : anyField(cast, "arg"), "A_Const") ?? emptyNode;
}

function widestScopeOf(changes: readonly SettingChange[] | undefined): NodeSettingScope {
  if (changes === undefined) return "nothing";
  return changes.every(({ isLocal }) => isLocal) ? "transaction" : "session";
}

/** The name of the setting in a call of current_setting(). */
function currentSettingArgument(call: unknown): Constant | undefined {
  if (!isNode(call)) return undefined;
  if (nameParts(childList(call, "funcname")).at(-1) !== "current_setting") return undefined;
  return constantOf(childList(call, "args")[0]);
}

/**
 * The pid that selects the node for the SELECT; undefined if it may write. As in Pgpool-II,
 * pg_terminate_backend() takes precedence over other functions.
 */
export function routingPid(found: TreeScan): number | undefined {
  const { functions, targets, locksRows, selectsInto } = found;
  if (targets.length > 0 || locksRows || selectsInto) return undefined;
  const terminates = functions.some(({ name }) => name === "pg_terminate_backend");
  return terminates || functions.length === 1 ? found.signalledPid : undefined;
}

/** The pid in a call of pg_terminate_backend() or pg_cancel_backend() whose first argument is an integer. */
function pidSignalledBy(call: unknown): number | undefined {
  if (!isNode(call)) return undefined;
  const name = nameParts(childList(call, "funcname")).at(-1);
  if (name !== "pg_terminate_backend" && name !== "pg_cancel_backend") return undefined;
  const args = childList(call, "args");
  const pid = unwrap(args[0], "A_Const");
  const integer = pid && childNode(pid, "ival");
  if (integer === undefined || args.length > 2) return undefined;
  return numberField(integer, "ival");
}

/** Any other name may be the row type of a table. */
const builtinTypes: ReadonlySet<string> = new Set([
  ...["bool", "bytea", "char", "name", "text", "varchar", "bpchar", "bit", "varbit", "uuid"],
  ...["int2", "int4", "int8", "float4", "float8", "numeric", "money", "oid", "xid", "cid", "tid"],
  ...["date", "time", "timetz", "timestamp", "timestamptz", "interval", "inet", "cidr", "macaddr"],
  ...["json", "jsonb", "jsonpath", "xml", "tsvector", "tsquery", "pg_lsn", "xid8", "macaddr8"],
  ...["point", "line", "lseg", "box", "path", "polygon", "circle", "int4range", "int8range"],
  ...["numrange", "daterange", "tsrange", "tstzrange", "record", "unknown", "void"],
]);

/** Parts of a type's name as the parse tree has them: `int` is pg_catalog.int4 there. */
export function isBuiltinType(parts: readonly string[]): boolean {
  const name = parts.at(-1) ?? "";
  const schema = parts.at(-2);
  return (schema === undefined || schema === "pg_catalog") && builtinTypes.has(name);
}

/**
 * Settings by which drivers distinguish a primary from a standby, in lower case. SHOW ALL includes them.
 */
const roleSettings: ReadonlySet<string> = new Set([
  "all",
  ...["transaction_read_only", "default_transaction_read_only", "in_hot_standby"],
]);

export const revealsServerRole = (setting: string): boolean =>
  roleSettings.has(setting.toLowerCase());
