/** Finds the tables that the source of a trigger or policy function accesses. Anything ambiguous yields unknown. */
import { truncateBytes } from "../../base/truncate.ts";
import { type FunctionName, qualifiedName, tableKey } from "../syntax/parse_tree.ts";
import { tokensOf } from "../syntax/tokens.ts";
import { writingFunctions } from "./builtin_functions.ts";
import { needsLookup } from "./cache_analysis.ts";
import { isReadOnlyBuiltin } from "./session_objects.ts";

/** Unqualified names from the catalogs. */
export type KnownNames = {
  /** Includes all views, which may call functions that write. */
  readonly opaqueTables: ReadonlySet<string>;
  readonly tableFreeFunctions: ReadonlySet<string>;
};

/** `names` does not account for temporary functions or built-in overloads. */
export const isTableFreeCall = (
  { schema, name }: FunctionName,
  names: ReadonlySet<string>,
): boolean => names.has(name) && !schema?.startsWith("pg_temp") && !writingFunctions.includes(name);

/** Keywords that can precede a relation to read. */
const readKeywords: ReadonlySet<string> = new Set(["from", "join", "table", "using"]);

/** They may write anything. */
const opaqueKeywords: ReadonlySet<string> = new Set([
  ...["execute", "call", "copy", "merge", "truncate", "create", "alter", "drop", "grant", "revoke"],
  ...["refresh", "comment", "security", "reassign", "import", "reindex", "cluster", "load"],
  "language",
]);

/** Tokens that precede a PL/pgSQL statement. */
const beforeStatement: ReadonlySet<string> = new Set([";", "begin", "then", "else", "loop"]);

/** Keywords that can precede a parenthesis without being a call. */
const nonCallKeywords: ReadonlySet<string> = new Set([
  ...["if", "elsif", "elseif", "while", "when", "then", "else", "case", "return", "and", "or"],
  ...["not", "in", "any", "some", "all", "as", "is", "row", "values", "conflict", "returning"],
  ...["set", "by", "where", "on", "between", "like", "ilike", "coalesce", "nullif", "cast"],
  ...[
    "select",
    "perform",
    "numeric",
    "decimal",
    "varchar",
    "char",
    "varying",
    "exists",
    "from",
    "using",
  ],
]);

/** Case-folded tokens, with "" for a string; undefined if they depend on a setting. */
function wordsOf(code: string): readonly string[] | undefined {
  // With standard_conforming_strings off the string does not end there.
  if (code.includes("\\'")) return undefined;
  return tokensOf(code).map(({ kind, from, to }) => {
    const text = kind === "string" ? "" : code.slice(from, to);
    return kind === "quoted" ? text : text.toLowerCase();
  });
}

const isIdentifier = (word: string): boolean => /^[a-z_"\u0080-\uffff]/i.test(word);

/** The `tableKey` of each table; undefined if unknown or if the code may change a setting. */
export function tablesWrittenBy(code: string, known: KnownNames): readonly string[] | undefined {
  const words = wordsOf(code);
  if (words === undefined || mayReadView(words, known)) return undefined;
  return writesOf(
    words,
    (called) =>
      isReadOnlyBuiltin(called) ||
      !needsLookup(called) ||
      isTableFreeCall(called, known.tableFreeFunctions),
  );
}

/** Whether SQL or PL/pgSQL code uses only its arguments, settings and the clock. */
export function accessesNoTable(code: string): boolean {
  const words = wordsOf(code);
  // `a.f` may be a function call, and a cursor may read any table.
  const mayRead = (word: string, i: number) =>
    readKeywords.has(word) ||
    word === "fetch" ||
    word === "move" ||
    (word === "." && words?.[i - 1] !== "pg_catalog");
  if (words === undefined || words.some(mayRead)) return false;
  const isAllowed = (called: FunctionName) =>
    !needsLookup(called) || called.name === "current_setting" || called.name === "now";
  return writesOf([";", ...words], isAllowed)?.length === 0;
}

/** FROM lists are not parsed: any later identifier in the statement may be a relation. */
function mayReadView(words: readonly string[], { opaqueTables }: KnownNames): boolean {
  let isReading = false;
  return words.some((word, i) => {
    if (word === ";") isReading = false;
    else if (readKeywords.has(word)) isReading ||= word !== "from" || words[i - 1] !== "distinct";
    if (!isReading || !isIdentifier(word)) return false;
    const name = nameOf(word);
    return name === undefined || opaqueTables.has(name);
  });
}

function writesOf(
  words: readonly string[],
  isAllowed: (called: FunctionName) => boolean,
): readonly string[] | undefined {
  const at = (index: number): string => words[index] ?? "";
  const written = new Set<string>();
  for (let i = 0; i < words.length; i++) {
    const text = at(i);
    if (changesSetting(text, at(i - 1))) return undefined;
    const isQualified = at(i - 1) === ".";
    const target = isQualified ? undefined : targetIndex(i, at);
    if (target !== undefined) {
      i = target;
      while (at(i + 1) === ".") i += 2;
      const name = nameOf(at(i));
      if (name === undefined) return undefined;
      written.add(tableKey(qualifiedName(i > target ? nameOf(at(i - 2)) : undefined, name)));
    } else if (!isQualified && opaqueKeywords.has(text)) return undefined;
    // DO with a block of code, and not ON CONFLICT DO.
    else if (!isQualified && text === "do" && at(i + 1) === "") return undefined;
    else if (at(i + 1) === "(" && isIdentifier(text)) {
      if (!isQualified && nonCallKeywords.has(text)) continue;
      const schema = isQualified ? nameOf(at(i - 2)) : undefined;
      if ((isQualified && schema === undefined) || !isAllowed(qualifiedName(schema, text)))
        return undefined;
    }
  }
  return [...written];
}

const changesSetting = (word: string, before: string): boolean =>
  word === "set_config" || ((word === "set" || word === "reset") && beforeStatement.has(before));

/** Token index of the target table of the statement that starts at `i`. */
function targetIndex(i: number, at: (index: number) => string): number | undefined {
  const skipOnly = (index: number): number => (at(index) === "only" ? index + 1 : index);
  switch (at(i)) {
    case "insert":
      return at(i + 1) === "into" ? i + 2 : undefined;
    case "delete":
      return at(i + 1) === "from" ? skipOnly(i + 2) : undefined;
    case "update":
      // ON CONFLICT DO UPDATE SET. After FOR it may be the statement of a cursor.
      return at(i - 1) === "do" ? undefined : skipOnly(i + 1);
    default:
      return undefined;
  }
}

/** In bytes. PostgreSQL truncates longer names. */
const NAME_SIZE_MAX = 63;

/** Undefined where PostgreSQL may know the table by another name: it does not change the case of `Ä`. */
function nameOf(text: string): string | undefined {
  const isQuoted = text.startsWith('"');
  if (!isQuoted && !/^[a-z_][\w$]*$/.test(text)) return undefined;
  const name = isQuoted ? text.slice(1, -1).replaceAll('""', '"') : text;
  return truncateBytes(name, NAME_SIZE_MAX) === name ? name : undefined;
}
