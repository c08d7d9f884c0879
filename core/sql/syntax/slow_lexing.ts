/**
 * PostgreSQL's lexer scans a run of operator characters to its end, keeps only the first operator
 * or comment start, and rescans the rest. Long runs take quadratic time.
 */
import { TokenizedSql } from "./tokens.ts";

/** Limit per run. */
const RESCANS_MAX = 500;
const operatorCharacter = "[-+*/<>=~!@#%^&|`?]";
const longRun = new RegExp(`(?<!${operatorCharacter})${operatorCharacter}{${RESCANS_MAX},}`, "g");

/** Whether such a run occurs outside strings and quoted identifiers. */
export function lexesSlowly(sql: string): boolean {
  if (sql.length < RESCANS_MAX) return false;
  let text: TokenizedSql | undefined;
  for (const { 0: run, index } of sql.matchAll(longRun)) {
    text ??= new TokenizedSql(sql);
    const before = text.tokensBefore(index);
    const isQuoted = before > 0 && text.toOf(before - 1) > index;
    if (isQuoted) continue;
    const operators = text.tokensBefore(index + run.length) - before;
    const comments = run.split("/*").length - 1;
    if (operators + comments > RESCANS_MAX) return true;
  }
  return false;
}
