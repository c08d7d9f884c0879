/** Finds the row sources of an INSERT and the positions where values can be appended. */

import {
  anyField,
  childList,
  childNode,
  isNode,
  numberField,
  type TreeNode,
  tagged,
  unwrap,
} from "../syntax/parse_tree.ts";
import type { TokenizedSql } from "../syntax/tokens.ts";

/** The tokens from index `from` up to `to`, which is not included. */
export type Span = { readonly from: number; readonly to: number };

/** A source of rows. A UNION has several. */
export type RowSource =
  | { readonly kind: "values"; readonly rows: readonly (readonly unknown[])[] }
  | { readonly kind: "select"; readonly targets: readonly unknown[] };

/**
 * `rows` has the tokens within the parentheses of each row. `end` is the token after the last column. `query` becomes
 * the subquery of a SELECT with the further columns.
 */
export type InsertionPoint =
  | { readonly kind: "around"; readonly query: Span }
  | { readonly kind: "values"; readonly rows: readonly Span[] }
  | { readonly kind: "select"; readonly end: number };

export function rowSourcesOf(select: TreeNode): readonly RowSource[] {
  const sources: RowSource[] = [];
  const pending: TreeNode[] = [select];
  while (pending.length > 0) {
    const node = pending.pop() ?? {};
    const left = childNode(node, "larg");
    const right = childNode(node, "rarg");
    if (left !== undefined && right !== undefined) pending.push(left, right);
    else if (childList(node, "valuesLists").length > 0) {
      const lists = childList(node, "valuesLists").map((list) => unwrap(list, "List") ?? {});
      sources.push({ kind: "values", rows: lists.map((list) => childList(list, "items")) });
    } else sources.push({ kind: "select", targets: childList(node, "targetList") });
  }
  return sources;
}

/** Whether PostgreSQL gives the values the types of the table's columns. It does not where VALUES is part of a query. */
export const isBareValues = (select: TreeNode): boolean =>
  childList(select, "valuesLists").length > 0 &&
  ["sortClause", "limitCount", "limitOffset", "withClause"].every(
    (clause) => anyField(select, clause) === undefined,
  );

/**
 * Whether the query has DISTINCT or a set operation. An added column may then need an equality
 * operator, which json lacks.
 */
export const mayCompareRows = (select: TreeNode): boolean =>
  childNode(select, "larg") !== undefined ||
  childList(select, "distinctClause").some((item) => tagged(item) === undefined);

/** The tokens of the INSERT's query. `at` is the token after the table name and column list. */
export function queryAt(text: TokenizedSql, at: number, insert: TreeNode): Span {
  const from = text.is(at, "overriding") ? at + 3 : at;
  const conflict = childNode(insert, "onConflictClause");
  const to = conflict && text.tokenAtByte(numberField(conflict, "location"));
  return { from, to: to ?? endAt(text, from, returning) };
}

/** The column count; undefined with `*`, which needs the catalogs. */
export function widthOf(sources: readonly RowSource[]): number | undefined {
  const widths = sources.map((source) => {
    if (source.kind === "values") return source.rows[0]?.length;
    const stars = source.targets.some((target) => {
      const column = unwrap(anyField(unwrap(target, "ResTarget") ?? {}, "val"), "ColumnRef");
      const last = column && childList(column, "fields").at(-1);
      return unwrap(last, "A_Star") !== undefined;
    });
    return stars ? undefined : source.targets.length;
  });
  const [first] = widths;
  return widths.every((width) => width === first) ? first : undefined;
}

/** Undefined if the tokens do not match the tree. */
export function insertionPointOf(
  text: TokenizedSql,
  source: RowSource,
): InsertionPoint | undefined {
  if (source.kind === "select") {
    const [first] = source.targets;
    const target = unwrap(first, "ResTarget");
    const from = target && text.tokenAtByte(numberField(target, "location"));
    return from === undefined ? undefined : { kind: "select", end: endAt(text, from, clauseWords) };
  }
  const byte = firstLocation(source.rows[0]);
  let at = byte === undefined ? undefined : text.tokenAtByte(byte);
  while (at !== undefined && at > 0 && !text.is(at, "values")) at--;
  if (at === undefined || !text.is(at, "values")) return undefined;
  const rows: Span[] = [];
  for (at++; text.is(at, "("); at++) {
    const close = text.close(at);
    rows.push({ from: at + 1, to: close });
    at = close + 1;
    if (!text.is(at, ",")) break;
  }
  return rows.length === source.rows.length ? { kind: "values", rows } : undefined;
}

/** The first location in a row, in bytes. */
function firstLocation(row: unknown): number | undefined {
  let first: number | undefined;
  const pending: unknown[] = [row];
  while (pending.length > 0) {
    const value = pending.pop();
    if (Array.isArray(value)) pending.push(...value);
    if (!isNode(value)) continue;
    for (const field in value) {
      const child = value[field];
      if (field === "location" && typeof child === "number" && child >= 0) {
        if (first === undefined || child < first) first = child;
      } else if (typeof child === "object") pending.push(child);
    }
  }
  return first;
}

/** Reserved words that end a list of columns, outside of parentheses. */
const clauseWords: ReadonlySet<string> = new Set([
  ...["from", "where", "group", "having", "window", "union", "intersect", "except", "order"],
  ...["limit", "offset", "fetch", "for", "into", "on", "returning"],
]);

const returning: ReadonlySet<string> = new Set(["returning"]);

/** The first of these words outside of parentheses, or the end of the statement. */
function endAt(text: TokenizedSql, from: number, words: ReadonlySet<string>): number {
  let at = from;
  for (; at < text.tokens.length; at++) {
    if (text.is(at, "(") || text.is(at, "[")) at = text.close(at);
    else if (text.is(at, ")") || text.is(at, ";")) break;
    // After these two any word is a name.
    else if ((text.is(at, ".") || text.is(at, "as")) && !text.is(at + 1, "(")) at++;
    else if (text.is(at, "distinct") && text.is(at + 1, "from")) at++;
    else if (text.is(at, "within") && text.is(at + 1, "group")) at++;
    else if (text.is(at, "for") && text.is(at + 1, "("))
      continue; // COLLATION FOR (x)
    else if (words.has(text.word(at))) break;
  }
  return Math.min(at, text.tokens.length);
}
