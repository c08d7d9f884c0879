/** Rewrites statements that set client_min_messages to `error`, so that the server sends warnings. */
import { TokenizedSql } from "./tokens.ts";

export const MESSAGE_LEVEL = "client_min_messages";

/** `error` is the only level that PostgreSQL accepts above `warning`. */
export const hidesWarnings = (level: string | null | undefined): boolean =>
  level?.toLowerCase() === "error";

/** Handles SET and `SELECT set_config()` with constants. Undefined if nothing changes. */
export function withWarningLevel(sql: string, standardStrings: boolean): string | undefined {
  const text = new TokenizedSql(sql, standardStrings);
  let rewritten = "";
  let copied = 0;
  let start = 0;
  for (let index = 0; index < text.tokens.length; index++) {
    if (text.is(index, ";")) start = index + 1;
    if (!hidesWarnings(unquoted(text, index)) || !isLevel(text, start, index)) continue;
    rewritten += `${sql.slice(copied, text.fromOf(index))}'warning'`;
    copied = text.toOf(index);
  }
  return copied === 0 ? undefined : rewritten + sql.slice(copied);
}

/** Whether token `value` is assigned to the parameter, in the statement that begins at `start`. */
function isLevel(text: TokenizedSql, start: number, value: number): boolean {
  const name = value - 2;
  if (name <= start || unquoted(text, name).toLowerCase() !== MESSAGE_LEVEL) return false;
  if (text.is(start, "set")) return text.is(name + 1, "=") || text.is(name + 1, "to");
  const isConstant = [name, value].every((index) => text.tokens[index]?.kind === "string");
  return isConstant && text.is(start, "select") && text.is(name - 2, "set_config");
}

const unquoted = (text: TokenizedSql, index: number): string =>
  text.sql.slice(text.fromOf(index), text.toOf(index)).replace(/^[eE]?(['"])(.*)\1$/, "$2");
