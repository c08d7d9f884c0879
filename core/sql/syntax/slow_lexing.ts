/**
 * PostgreSQL's lexer reads a row of operator characters to its end, then keeps only the first sign or the beginning of a
 * comment, and reads the rest again. So a long row takes it a time that grows with the square of the length.
 */
import { TokenText } from "./tokens.ts";

/** The lexer may read one row this many times. */
const READINGS_MAX = 500;
const operatorCharacter = "[-+*/<>=~!@#%^&|`?]";
const longRow = new RegExp(`(?<!${operatorCharacter})${operatorCharacter}{${READINGS_MAX},}`, "g");

/** Whether the text has such a row outside of strings and quoted names. */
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
