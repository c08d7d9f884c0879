/**
 * Finds stateful calls in the stored parse trees of views, expressions and functions. pg_depend omits
 * built-in functions, but their OIDs are stable across versions.
 */
import { parserSettings } from "../../../core/sql/analysis/code_analysis.ts";
import { literal } from "../settings/session_settings.ts";
import { isUserFunction } from "./source_patterns.ts";

const SET_CONFIG = ":funcid 2078 ";
const SETSEED = ":funcid 1599 ";
/** The OIDs from 2880 to 2889 are those of the session's advisory locks. 2884 and 2885 release one. */
const ADVISORY = ":funcid 288";
/** query_to_xml(), query_to_xml_and_xmlschema(), ts_rewrite() and ts_stat() run SQL from an argument. */
const dynamicSql = [2924, 2930, 3685, 3689, 3690].map((oid) => `:funcid ${oid} `);
const sessionLevelCall = [SETSEED, `${ADVISORY}[0-36-9] `, ...dynamicSql].join("|");

/** An SQL prefilter for `changesState`. Much quicker than a regular expression. */
export const mayHaveStatefulCall = (tree: string): string =>
  [SET_CONFIG, SETSEED, ADVISORY, ...dynamicSql]
    .map((call) => `pg_catalog.strpos(${tree}, '${call}') > 0`)
    .join(" OR ");

export const changesState = (tree: string): boolean =>
  outlastsTransaction(tree) ||
  namesInTrees([tree]).some((name) => parserSettings.has(name.toLowerCase()));

/** Whether a call in the tree has an effect beyond its transaction. */
export function outlastsTransaction(tree: string): boolean {
  if (new RegExp(sessionLevelCall).test(tree)) return true;
  for (const { index } of tree.matchAll(new RegExp(SET_CONFIG, "g")))
    if (!constantTrue.test(lastArgument(tree.slice(index)))) return true;
  return false;
}

/** A call with a constant first argument. Captures its bytes after the 4-byte length. */
const namedCall = String.raw`${SET_CONFIG}[^{]*\{CONST [^}]*:constvalue \d+ \[(?: -?\d+){4} ([\d ]+) \]`;

/**
 * An SQL expression: such calls in the functions with a body in SQL-standard form. It searches the whole row, as servers
 * before PostgreSQL 14 lack the column. pg_get_functiondef() would wait for the locks on the tables of a body.
 */
export const callsInBodiesSql = `ARRAY(SELECT DISTINCT found[1] FROM (
    SELECT pg_catalog.concat(function) AS tree FROM pg_catalog.pg_proc AS function
    WHERE prosrc = '' AND ${isUserFunction} OFFSET 0) AS trees,
  pg_catalog.regexp_matches(tree, ${literal(`(${namedCall})`)}, 'g') AS found)`;

/** The names that these trees, or parts of trees, give to set_config() as constants. */
export const namesInTrees = (trees: readonly string[]): readonly string[] =>
  trees
    .flatMap((tree) => [...tree.matchAll(new RegExp(namedCall, "g"))])
    .map(([, bytes = ""]) => Buffer.from(bytes.split(" ").map(Number)).toString());

const constantTrue = /^\{CONST .*:constvalue 1 \[[0 ]* 1 /;

/**
 * `call` starts inside a call node. Nodes are enclosed in braces, and a backslash escapes a
 * character in a name.
 */
function lastArgument(call: string): string {
  let [depth, from] = [0, 0];
  for (const { 0: found, index } of call.matchAll(/\\.|[{}]/g)) {
    if (found === "{" && depth++ === 0) from = index;
    else if (found === "}" && depth-- === 0) return call.slice(from, index);
  }
  return "";
}
