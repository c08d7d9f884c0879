/**
 * Analyzes the stored parse trees of views, expressions and SQL-standard function bodies. pg_depend
 * omits built-in functions, but their OIDs are stable across versions.
 */
import { mayBeCustom } from "../../core/sql/analysis/code/findings.ts";
import { stateOfCall, stateOfSetting } from "../../core/sql/analysis/code/untracked_state.ts";
import { parserSettings } from "../../core/sql/analysis/code_analysis.ts";
import {
  areCustom,
  type CodeProperties,
  type OwnEffect,
  type SettingName,
} from "./code_properties.ts";

const call = (oid: number): string => `:funcid ${oid} `;
const SET_CONFIG = call(2078);
const currentSetting = [2077, 3294].map(call);
const currval = [1575, 2559].map(call);
const untrackedCalls = Object.entries({
  setseed: [1599],
  pg_backup_start: [2172],
  pg_replication_origin_session_setup: [6006],
  pg_create_physical_replication_slot: [3779],
  pg_create_logical_replication_slot: [3786],
  pg_copy_physical_replication_slot: [4220, 4221],
  pg_copy_logical_replication_slot: [4222, 4223, 4224],
}).map(([name, oids]) => ({ name, calls: oids.map(call) }));
/** Prefixes stand for several of them, since each string costs a pass over the tree. */
const untrackedPrefixes = [...[1599, 2172, 6006, 3779, 3786].map(call), ":funcid 422"];
/** The functions that acquire a session-level advisory lock. */
const advisoryLocks = [2880, 2881, 2882, 2883, 2886, 2887, 2888, 2889].map(call);
/** query_to_xml(), query_to_xml_and_xmlschema(), ts_rewrite() and ts_stat() run SQL from an argument. */
const dynamicSql = [2924, 2930, 3685, 3689, 3690].map(call);
/** current_role, current_user, user and session_user. */
const role = [9, 10, 11, 12].map((op) => `{SQLVALUEFUNCTION :op ${op} `);
/** pg_has_role() and has_table_privilege(). */
const privileges = [2705, 2706, 2707, 2708, 2709, 2710, 1922, 1923, 1924, 1925, 1926, 1927].map(
  call,
);
const PG_SETTINGS = ":aliasname pg_settings ";

/**
 * An SQL expression: the parameter defaults and any SQL-standard body of a row of pg_proc. The whole
 * row stands in for the body, since servers before PostgreSQL 14 lack that column.
 * pg_get_functiondef() would wait for the locks on the body's tables.
 */
export const functionTrees = (row: string): string =>
  `CASE WHEN prosrc = '' THEN concat(${row}) ELSE concat(proargdefaults) END`;

const containsAny = (tree: string, parts: readonly string[]): string =>
  parts.map((part) => `strpos(${tree}, '${part}') > 0`).join(" OR ");

/** An SQL expression: the OIDs of the called functions. Much quicker than a regular expression. */
export const calledInTree = (tree: string): string =>
  `ARRAY(SELECT DISTINCT split_part(left(part, 11), ' ', 1)::oid
    FROM unnest((string_to_array(${tree}, ':funcid '))[2:]) AS part WHERE left(part, 11) ~ '^[0-9]+ ')`;

/** An SQL condition: the tree may change a setting or create untracked state. */
export const mayChangeSession = (tree: string): string =>
  containsAny(tree, [SET_CONFIG, ...untrackedPrefixes]);

/** CURRENT_DATE to LOCALTIMESTAMP(n), and FOR UPDATE or FOR SHARE. */
const transactionState = "[{]SQLVALUEFUNCTION :op [0-8] |:hasForUpdate true";

/** What a tree has. A default with a `column_reference` is a generated column. */
export type TreeTrait = "current_query" | "column_reference" | "transaction_state";

/** An SQL expression: an array of `TreeTrait`s. `kind` must be a column with the `CodeKind`. */
export const traitsOfTree = (tree: string): string => `array_remove(ARRAY[
  CASE WHEN ${containsAny(tree, [call(817)])} THEN 'current_query' END,
  CASE WHEN kind <> 'default' AND (${containsAny(tree, ["{SQLVALUEFUNCTION", ":hasForUpdate true"])})
    AND ${tree} ~ '${transactionState}' THEN 'transaction_state' END,
  CASE WHEN kind = 'default' AND ${containsAny(tree, ["{VAR "])} THEN 'column_reference' END], NULL)`;

/** An SQL condition: `analyzeTree` may find something. Much quicker than a regular expression. */
export const needsAnalysis = (tree: string): string =>
  containsAny(tree, [
    ...[SET_CONFIG, ...currentSetting, ...untrackedPrefixes, ":funcid 288", ...dynamicSql],
    ...[...currval, ":funcid 270", ":funcid 271", ":funcid 192"],
    ...["{SQLVALUEFUNCTION :op 9", "{SQLVALUEFUNCTION :op 1", PG_SETTINGS],
  ]);

export function analyzeTree(tree: string): CodeProperties {
  const has = (parts: readonly string[]) => parts.some((part) => tree.includes(part));
  const changes = argumentsOfCalls(tree, SET_CONFIG);
  const changedSettings = changes.map(nameIn);
  const sessionChanges = changes.filter((args) => !isTrue(args.at(-1)));
  const sessionSettings = sessionChanges.map(nameIn);
  const untrackedState = [
    ...sessionChanges.map((args) => stateOfSetting(nameIn(args), prefixIn(args))),
    ...untrackedCalls.filter(({ calls }) => has(calls)).map(({ name }) => stateOfCall(name)),
  ].filter((state) => state !== undefined);
  const readSettings = currentSetting.flatMap((each) => argumentsOfCalls(tree, each)).map(nameIn);
  const unguardedSettings = currentSetting
    .flatMap((each) => argumentsOfCalls(withoutGuardedReads(tree), each))
    .map(nameIn)
    .filter(mayBeCustom);
  if (has(role) || has(privileges)) readSettings.push("role");
  if (has([PG_SETTINGS])) readSettings.push(undefined);
  if (has([PG_SETTINGS]) && has([":commandType 2 "])) sessionSettings.push(undefined); // UPDATE

  const found = (reason: OwnEffect["reason"], needsFullInspection: boolean): OwnEffect => ({
    reason,
    needsFullInspection,
    isVisible: true,
  });
  const mayLock = has(advisoryLocks);
  let effect: OwnEffect | undefined;
  if (has(dynamicSql)) effect = found("dynamic_statement", true);
  else if (changedSettings.some((name) => parserSettings.has(name ?? "")))
    effect = found("parser_setting", true);
  else if (sessionSettings.length > 0)
    effect = found("session_setting", !areCustom(sessionSettings));
  else if (mayLock || untrackedState.length > 0) effect = found("session_object", false);
  const settings = { readSettings, unguardedSettings, changedSettings, sessionSettings };
  const calls = { mayLock, readsCurrval: has(currval), runsDynamicSql: has(dynamicSql) };
  return { effect, ...settings, ...calls, untrackedState, hasDateLiteral: false };
}

/** A call with constant arguments. */
const callNode = (oid: number): string =>
  String.raw`\{FUNCEXPR ${call(oid)}[^{}]*(?:\{CONST [^{}]*\}[^{}]*)+\}`;

/** As for `isGuardedRead`: NULLIF or COALESCE with an empty string, or a cast that rejects one. */
const guardedRead = new RegExp(
  [
    String.raw`(?<=\{(?:NULLIF|COALESCE)EXPR [^{}]*)${callNode(3294)}(?= \{CONST [^{}]*:constvalue 4 \[)`,
    String.raw`(?<=\{COERCEVIAIO :arg )${callNode(2077)}(?= :resulttype (?:16|20|21|23|2950) )`,
  ].join("|"),
  "g",
);

const withoutGuardedReads = (tree: string): string => tree.replace(guardedRead, "");

/** The first argument, if it is a constant. Its bytes follow a 4-byte length. */
function nameIn([first = ""]: readonly string[]): SettingName {
  const bytes = /^\{CONST [^}]*:constvalue \d+ \[(?: -?\d+){4} ([-\d ]+) \]/.exec(first)?.[1];
  return bytes && Buffer.from(bytes.split(" ").map(Number)).toString().toLowerCase();
}

/** The constant that the first argument starts with, as in `'app.' || key`. */
const prefixIn = ([first = ""]: readonly string[]): string | undefined =>
  nameIn([first.replace(/^(?:\{OPEXPR :opno 654 [^{]*)+/, "")]);

const isTrue = (argument = ""): boolean => /^\{CONST .*:constvalue 1 \[[0 ]* 1 /.test(argument);

function argumentsOfCalls(tree: string, called: string): (readonly string[])[] {
  const calls: (readonly string[])[] = [];
  for (let at = tree.indexOf(called); at >= 0; at = tree.indexOf(called, at + 1))
    calls.push(childNodes(tree.slice(at)));
  return calls;
}

/** `rest` starts inside a node. Nodes are enclosed in braces, and a backslash escapes a character. */
function childNodes(rest: string): readonly string[] {
  const children: string[] = [];
  let [depth, from] = [0, 0];
  for (const { 0: found, index } of rest.matchAll(/\\+.|[{}]/g)) {
    if (found === "{" && depth++ === 0) from = index;
    if (found !== "}") continue;
    if (depth-- === 0) break;
    if (depth === 0) children.push(rest.slice(from, index));
  }
  return children;
}
