/**
 * Recognises expressions with the current time or date, whose values differ between servers: function
 * calls, keywords and constants. They are replaced by the value of the main node. Pgpool-II does not know
 * all of these: transaction_timestamp(), statement_timestamp(), clock_timestamp(), timeofday(), and the
 * constants 'today', 'tomorrow' and 'yesterday'.
 */

import {
  anyField,
  childList,
  childNode,
  isNode,
  nameParts,
  numberField,
  type TreeNode,
  textField,
  unwrap,
} from "./parse_tree.ts";

type TimeExpression = {
  readonly form: "call" | "keyword" | "constant";
  /** The SQL that the main node runs for the value, which has the type text. */
  readonly valueSql: string;
  /** The type of the expression, for a CAST. */
  readonly type: string;
  /** The name that PostgreSQL gives to a column with this expression. */
  readonly name: string;
  /** The value stays the same throughout a transaction, even if settings change. */
  readonly stable: boolean;
  /** The type was given a precision. */
  readonly hasPrecision: boolean;
};

/**
 * Converts a time to a text that every server reads as the same time, with any DateStyle. A date or a time
 * of day can be read from it too.
 */
const timestampSql = (expression: string): string =>
  `pg_catalog.to_char(${expression}, 'YYYY-MM-DD HH24:MI:SS.USOF')`;

/** PostgreSQL counts time from the year 2000. */
const EPOCH_MS = Date.UTC(2000, 0, 1);
let lastSecond = { second: Number.NaN, text: "" };

/**
 * The same format in UTC, from a binary timestamptz. Consecutive calls usually share the second.
 */
export function timestampText(microseconds: number): string {
  const second = Math.floor(microseconds / 1e6);
  if (second !== lastSecond.second) {
    const iso = new Date(EPOCH_MS + 1000 * second).toISOString();
    lastSecond = { second, text: `${iso.slice(0, 10)} ${iso.slice(11, 19)}` };
  }
  return `${lastSecond.text}.${String(microseconds - 1e6 * second).padStart(6, "0")}+00`;
}

const now = timestampSql("pg_catalog.now()");
const timestamptz = "pg_catalog.timestamptz";

const calls: ReadonlyMap<string, Pick<TimeExpression, "valueSql" | "type" | "stable">> = new Map([
  ["now", { valueSql: now, type: timestamptz, stable: true }],
  ["transaction_timestamp", { valueSql: now, type: timestamptz, stable: true }],
  ...["statement_timestamp", "clock_timestamp"].map((name) => {
    const valueSql = timestampSql(`pg_catalog.${name}()`);
    return [name, { valueSql, type: timestamptz, stable: false }] as const;
  }),
  ["timeofday", { valueSql: "pg_catalog.timeofday()", type: "pg_catalog.text", stable: false }],
]);

const keywordTypes: ReadonlyMap<string, string> = new Map([
  ["CURRENT_DATE", "date"],
  ["CURRENT_TIME", "timetz"],
  ["CURRENT_TIMESTAMP", "timestamptz"],
  ["LOCALTIME", "time"],
  ["LOCALTIMESTAMP", "timestamp"],
]);
const timeTypes: ReadonlySet<string> = new Set(keywordTypes.values());

const timeWords = ["now", "today", "tomorrow", "yesterday"];

/** Date input ignores most punctuation, as in 'now()'. */
const timeWordPattern = new RegExp(
  String.raw`^[\s()"',;]*(${timeWords.join("|")})[\s()"',;]*$`,
  "i",
);
const timeWordOf = (text: string): string | undefined =>
  timeWordPattern.exec(text)?.[1]?.toLowerCase();

/** Whether the string constant between these indexes means the current time or date when it is cast. */
export function isTimeWord(sql: string, from = 0, to = sql.length): boolean {
  if (to - from < 3 || to - from > 16) return false;
  return timeWordPattern.test(sql.slice(from, to));
}

const timeWordBytes = timeWords.map((word) => Uint8Array.from(word, (each) => each.charCodeAt(0)));
const mayBeIgnored = (byte: number): boolean => byte <= 0x2c || byte === 0x3b || byte >= 0x80;

/** True for the bytes of each such constant, in any encoding, and for few others. */
export function mayBeTimeWord(bytes: Uint8Array, from: number, to: number): boolean {
  // Spaces beyond ASCII have up to three bytes.
  if (to - from < 3 || to - from > 3 * 16) return false;
  let first = from;
  let end = to;
  while (first < end && mayBeIgnored(bytes[first] as number)) first++;
  while (first < end && mayBeIgnored(bytes[end - 1] as number)) end--;
  for (const word of timeWordBytes) {
    if (word.length !== end - first) continue;
    let at = 0;
    while (at < word.length && ((bytes[first + at] as number) | 0x20) === word[at]) at++;
    if (at === word.length) return true;
  }
  return false;
}

/** The expression in the node with this tag, if it is the current time or date. */
export function timeExpressionOf(tag: string, node: unknown): TimeExpression | undefined {
  if (!isNode(node)) return undefined;
  switch (tag) {
    case "FuncCall":
      return callOf(node);
    case "SQLValueFunction":
      return keywordOf(node);
    case "TypeCast":
      return constantOf(node);
    default:
      return undefined;
  }
}

function callOf(node: TreeNode): TimeExpression | undefined {
  const parts = nameParts(childList(node, "funcname"));
  const name = parts.at(-1) ?? "";
  const call = calls.get(name);
  if (call === undefined || childList(node, "args").length > 0) return undefined;
  if (parts.length > 1 && parts.at(-2) !== "pg_catalog") return undefined;
  return { form: "call", name, hasPrecision: false, ...call };
}

/** With a precision the operator's name ends in _N. */
function keywordOf(node: TreeNode): TimeExpression | undefined {
  const [, word = "", hasPrecision] = /^SVFOP_(.*?)(_N)?$/.exec(textField(node, "op")) ?? [];
  const type = keywordTypes.get(word);
  if (type === undefined) return undefined;
  const precision = hasPrecision === undefined ? "" : `(${numberField(node, "typmod")})`;
  return {
    form: "keyword",
    valueSql: now,
    type: `pg_catalog.${type}${precision}`,
    name: word.toLowerCase(),
    stable: type === "timestamptz",
    hasPrecision: hasPrecision !== undefined,
  };
}

/** `'now'::date`, `TIMESTAMP 'now'`, `'now'::text::time` and the like. */
function constantOf(node: TreeNode): TimeExpression | undefined {
  const type = nameParts(childList(childNode(node, "typeName") ?? {}, "names"));
  const name = type.at(-1) ?? "";
  if (!timeTypes.has(name) || (type.length > 1 && type.at(-2) !== "pg_catalog")) return undefined;
  const constant = timeConstant(node);
  const text = textField(childNode(constant ?? {}, "sval") ?? {}, "sval");
  if (!isTimeWord(text)) return undefined;
  const word = timeWordOf(text);
  const valueSql = word === "now" ? now : timestampSql(`CAST('${word}' AS ${timestamptz})`);
  const stable = name === "timestamptz" && word === "now";
  return {
    form: "constant",
    valueSql,
    type: `pg_catalog.${name}`,
    name,
    stable,
    hasPrecision: false,
  };
}

/** The operand of a time cast, looking through one cast to text. */
export function timeConstant(cast: TreeNode): TreeNode | undefined {
  const direct = unwrap(anyField(cast, "arg"), "A_Const");
  if (direct !== undefined) return direct;
  const inner = unwrap(anyField(cast, "arg"), "TypeCast");
  if (inner === undefined) return undefined;
  const type = nameParts(childList(childNode(inner, "typeName") ?? {}, "names")).at(-1);
  return type === "text" ? unwrap(anyField(inner, "arg"), "A_Const") : undefined;
}
