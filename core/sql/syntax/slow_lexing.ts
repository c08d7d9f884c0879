/**
 * PostgreSQL's lexer scans a run of operator characters to its end, keeps only the first operator
 * or comment start, and rescans the rest. Long runs take quadratic time.
 */
import { TokenText } from "./tokens.ts";

/** Limit per run. */
const READINGS_MAX = 500;
const operatorCharacter = "[-+*/<>=~!@#%^&|`?]";
const longRow = new RegExp(`(?<!${operatorCharacter})${operatorCharacter}{${READINGS_MAX},}`, "g");

/** Whether such a run occurs outside strings and quoted identifiers. */
export function lexesSlowly(sql: string): boolean {
  if (sql.length < READINGS_MAX) return false;
  let text: TokenText | undefined;
  for (const { 0: row, index } of sql.matchAll(longRow)) {
    text ??= new TokenText(sql);
    const before = text.tokensBefore(index);
    const isQuoted = before > 0 && text.toOf(before - 1) > index;
    if (isQuoted) continue;
    const signs = text.tokensBefore(index + row.length) - before;
    const comments = row.split("/*").length - 1;
    if (signs + comments > READINGS_MAX) return true;
  }
  return false;
}
