/** Finds the tables that a PL/pgSQL trigger function writes. Anything ambiguous yields unknown. */
import { truncateBytes } from "../../base/truncate.ts";
import { qualifiedName } from "../syntax/parse_tree.ts";
import { tokensOf } from "../syntax/tokens.ts";
import { isReadOnlyBuiltin } from "./session_objects.ts";

/** They may write anything, or read views that do. */
const opaqueKeywords: ReadonlySet<string> = new Set([
  ...["execute", "call", "copy", "merge", "truncate", "create", "alter", "drop", "grant", "revoke"],
  ...["refresh", "comment", "security", "reassign", "import", "reindex", "cluster", "load"],
  ...["from", "join", "table", "language"],
]);

/** Tokens that precede a PL/pgSQL statement. */
const beforeStatement: ReadonlySet<string> = new Set([";", "begin", "then", "else", "loop"]);

/** Keywords that can precede a parenthesis without being a call. */
const nonCallKeywords: ReadonlySet<string> = new Set([
  ...["if", "elsif", "elseif", "while", "when", "then", "else", "case", "return", "and", "or"],
  ...["not", "in", "any", "some", "all", "as", "is", "row", "values", "conflict", "returning"],
  ...["set", "by", "where", "on", "between", "like", "ilike", "coalesce", "nullif", "cast"],
  ...["select", "perform", "numeric", "decimal", "varchar", "char", "varying"],
]);

/** Unqualified table names; undefined if unknown or if the code may change a setting. */
export function tablesWrittenBy(code: string): readonly string[] | undefined {
  // With standard_conforming_strings off the string does not end there.
  if (code.includes("\\'")) return undefined;
  const tokens = tokensOf(code);
  /** The case-folded token; "" for a string or past the end. */
  const at = (index: number): string => {
    const token = tokens[index];
    if (token === undefined || token.kind === "string") return "";
    const text = code.slice(token.from, token.to);
    return token.kind === "quoted" ? text : text.toLowerCase();
  };
  const written = new Set<string>();
  let isRaise = false;
  for (let i = 0; i < tokens.length; i++) {
    const text = at(i);
    if (text === ";") isRaise = false;
    if (changesSetting(text, at(i - 1))) return undefined;
    const isQualified = at(i - 1) === ".";
    const target = isQualified ? undefined : targetIndex(i, at);
    if (target !== undefined) {
      i = target;
      while (at(i + 1) === ".") i += 2;
      const name = nameOf(at(i));
      if (name === undefined) return undefined;
      written.add(name);
    } else if (!isQualified && text === "raise") isRaise = true;
    else if (!isQualified && text === "using" && !isRaise) return undefined;
    else if (!isQualified && opaqueKeywords.has(text) && at(i - 1) !== "distinct") return undefined;
    // DO with a block of code, and not ON CONFLICT DO.
    else if (!isQualified && text === "do" && at(i + 1) === "") return undefined;
    else if (at(i + 1) === "(" && /^[\w"\u0080-\uffff]/.test(text)) {
      if (!isQualified && nonCallKeywords.has(text)) continue;
      if (!isReadOnlyBuiltin(qualifiedName(isQualified ? at(i - 2) : undefined, text)))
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
      // ON CONFLICT DO UPDATE SET. After FOR it is the statement of a cursor, as FOR UPDATE needs a FROM.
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
