/** Finds statements that set client_min_messages to `error`, so that the server can be made to send warnings. */
import { TokenizedSql } from "./tokens.ts";

export const MESSAGE_LEVEL = "client_min_messages";

/** `error` is the only level that PostgreSQL accepts above `warning`. */
export const hidesWarnings = (level: string | null | undefined): boolean =>
  level?.toLowerCase() === "error";

/** The token indexes of a setting's name and of its new value. */
type Assignment = { readonly name: number; readonly value: number };

/** In PL/pgSQL, a statement also begins after these. */
const BLOCK_KEYWORDS = ["begin", "then", "else", "loop"];

/** Replaces constants, also in the body of a DO. Undefined if nothing changes. */
export function withWarningLevel(
  sql: string,
  standardStrings: boolean,
  isBlock = false,
): string | undefined {
  const text = new TokenizedSql(sql, standardStrings);
  let rewritten = "";
  let copied = 0;
  const replace = (from: number, to: number, replacement: string) => {
    rewritten += sql.slice(copied, from) + replacement;
    copied = to;
  };
  for (const [start, index] of tokensByStatement(text, isBlock)) {
    const found = assignmentAt(text, start, index);
    if (found && isLevel(unquoted(text, found.name)) && hidesWarnings(unquoted(text, found.value)))
      replace(text.fromOf(found.value), text.toOf(found.value), "'warning'");
    if (isBlock || !text.is(start, "do") || text.tokens[index]?.kind !== "string") continue;
    const [quote] = /^\$[^$]*\$/.exec(sourceOf(text, index)) ?? [];
    if (quote === undefined) continue;
    const [from, to] = [text.fromOf(index) + quote.length, text.toOf(index) - quote.length];
    const body = withWarningLevel(sql.slice(from, to), standardStrings, true);
    if (body !== undefined) replace(from, to, body);
  }
  return copied === 0 ? undefined : rewritten + sql.slice(copied);
}

/** The indexes of the bound `values` that set the level to `error`, and have no other use. */
export function hidingParameters(
  sql: string,
  standardStrings: boolean,
  values: readonly (string | undefined)[],
): readonly number[] {
  const text = new TokenizedSql(sql, standardStrings);
  const parameters = text.tokens.map(({ kind }, index) =>
    kind === "parameter" ? Number(sourceOf(text, index).slice(1)) - 1 : undefined,
  );
  return [...tokensByStatement(text, false)].flatMap(([start, index]) => {
    const found = assignmentAt(text, start, index);
    if (found === undefined) return [];
    const [name, value] = [parameters[found.name], parameters[found.value]];
    if (value === undefined || !hidesWarnings(values[value])) return [];
    if (parameters.indexOf(value) !== parameters.lastIndexOf(value)) return [];
    return isLevel(name === undefined ? unquoted(text, found.name) : values[name]) ? [value] : [];
  });
}

/** Yields the index of each token, after that of its statement's first token. */
function* tokensByStatement(text: TokenizedSql, isBlock: boolean): Generator<[number, number]> {
  let start = 0;
  for (let index = 0; index < text.tokens.length; index++) {
    const isBoundary =
      text.is(index, ";") || (isBlock && BLOCK_KEYWORDS.includes(text.word(index)));
    if (isBoundary) start = index + 1;
    else yield [start, index];
  }
}

/** A SET, set_config() or UPDATE pg_settings at token `at` of the statement that begins at `start`. */
function assignmentAt(text: TokenizedSql, start: number, at: number): Assignment | undefined {
  const command = text.word(start);
  if (command === "set")
    return text.is(at, "=") || text.is(at, "to") ? { name: at - 1, value: at + 1 } : undefined;
  if (command === "select" || command === "perform") {
    if (text.is(at - 1, ".") && !text.is(at - 2, "pg_catalog")) return undefined;
    const [name, value] = operandsOf(text, at, ["set_config", "(", OPERAND, ",", OPERAND, ","]);
    return name === undefined || value === undefined ? undefined : { name, value };
  }
  if (command !== "update") return undefined;
  const isTarget = at === start + 1 || (at === start + 3 && text.is(start + 1, "pg_catalog"));
  const [value, name] = isTarget ? operandsOf(text, at, SETTINGS_UPDATE) : [];
  return name === undefined || value === undefined ? undefined : { name, value };
}

/** A string or parameter, which may be cast to text. */
const OPERAND = "?";
const SETTINGS_UPDATE = "pg_settings set setting = ? where name = ?".split(" ");

/** The token indexes of the operands; empty unless the tokens from `from` on match the pattern. */
function operandsOf(text: TokenizedSql, from: number, pattern: readonly string[]): number[] {
  const operands: number[] = [];
  let at = from;
  for (const expected of pattern) {
    const kind = text.tokens[at]?.kind;
    if (expected === OPERAND && (kind === "string" || kind === "parameter")) {
      operands.push(at);
      if (text.is(at + 1, "::") && ["text", "varchar"].includes(text.word(at + 2))) at += 2;
    } else if (expected === OPERAND || !text.is(at, expected)) return [];
    at++;
  }
  return operands;
}

const isLevel = (name: string | undefined): boolean => name?.toLowerCase() === MESSAGE_LEVEL;

const sourceOf = (text: TokenizedSql, index: number): string =>
  text.sql.slice(text.fromOf(index), text.toOf(index));

const unquoted = (text: TokenizedSql, index: number): string =>
  sourceOf(text, index).replace(/^[eE]?(['"])(.*)\1$/, "$2");
