/** Finds the statements of a query string by its tokens, so the grammar need not accept all of them. */
import { TokenizedSql } from "./tokens.ts";

/** Indexes in the text. A statement includes the comments around it, and not its semicolon. */
type StatementRange = {
  readonly from: number;
  readonly to: number;
  /** Its first word in lower case; empty when it begins otherwise. */
  readonly word: string;
};

/** Non-empty statements. Semicolons inside CREATE RULE and BEGIN ATOMIC are not separators. */
export function statementRanges(sql: string, standardStrings: boolean): readonly StatementRange[] {
  const text = new TokenizedSql(sql, standardStrings);
  const ranges: StatementRange[] = [];
  for (let first = 0; first < text.tokens.length;) {
    const end = statementEnd(text, first);
    const from = first === 0 ? 0 : text.toOf(first - 1);
    if (end > first) ranges.push({ from, to: text.fromOf(end), word: text.word(first) });
    first = end + 1;
  }
  return ranges;
}

/** Token index of the statement's semicolon, or past the last token. */
function statementEnd(text: TokenizedSql, first: number): number {
  const isRoutine = createsRoutine(text, first);
  let at = first;
  for (; at < text.tokens.length && !text.is(at, ";"); at++) {
    if (text.is(at, "(")) at = text.close(at);
    else if (isRoutine && text.is(at, "begin") && text.is(at + 1, "atomic"))
      at = bodyEnd(text, at + 2);
  }
  return at;
}

function createsRoutine(text: TokenizedSql, first: number): boolean {
  if (!text.is(first, "create")) return false;
  const kind = text.word(first + (text.is(first + 1, "or") ? 3 : 1));
  return kind === "function" || kind === "procedure";
}

/**
 * Token index of the body's END, which appears at the start of a statement. Elsewhere END closes a
 * CASE or names a column. PostgreSQL rejects CREATE inside a body.
 */
function bodyEnd(text: TokenizedSql, first: number): number {
  let at = first;
  while (at < text.tokens.length && !(text.is(at, "end") && (at === first || text.is(at - 1, ";"))))
    at++;
  return at;
}
