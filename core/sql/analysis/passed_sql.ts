/** Finds the strings of a statement that would make a setting or read a sequence value if a function executed them. */
import { CodeTokens } from "../syntax/code_tokens.ts";

/** In characters: about 40 ms of CPU. */
const TOKENIZED_LENGTH_MAX = 128 * 1024;

const sessionWords = /\b(?:set|currval|lastval)/i;
/** Most strings are data, so a keyword alone is not enough. */
const sessionSyntax = new RegExp(
  [
    String.raw`\bset\s+(?:session\s+)?[^\s=]{1,200}(?:\s*=|\s+to\s)`,
    String.raw`\b(?:set_config|currval|lastval)\s*\(`,
  ].join("|"),
  "i",
);

/** A quick test that may return false positives. */
export const mayChangeSession = (text: string): boolean => sessionSyntax.test(text);

/** The literals of `sql`, and its bound parameters. */
export function passedSqlOf(
  { passedSql = [] }: { readonly passedSql?: readonly string[] },
  sql: string,
): readonly string[] {
  if (!sessionWords.test(sql)) return passedSql;
  const strings =
    sql.length > TOKENIZED_LENGTH_MAX ? [sql] : [...new CodeTokens(sql).strings(new Set())];
  return [...strings.filter(mayChangeSession), ...passedSql];
}
