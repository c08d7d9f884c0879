/**
 * Tokenizes SQL by PostgreSQL's "Lexical Structure", with standard_conforming_strings on by
 * default. Needed because the parse tree has no end positions.
 */

import { charKind, kindOf } from "./characters.ts";

type Token = {
  readonly kind: "word" | "quoted" | "string" | "number" | "parameter" | "sign";
  /** Indexes in the text, not in bytes. A string includes its prefix and its continuation lines. */
  readonly from: number;
  readonly to: number;
};

const whitespace = /(?:\s|--[^\n\r]*)+/y;
const word = /[A-Za-z_\u0080-\uffff][\w$\u0080-\uffff]*/y;
const number = /0[xXoObB][\da-fA-F_]+|(?:\d[\d_]*(?:\.(?!\.)[\d_]*)?|\.\d[\d_]*)(?:[eE][+-]?\d+)?/y;
const parameter = /\$\d+/y;
export const dollarQuote = /\$(?:[A-Za-z_\u0080-\uffff][\w\u0080-\uffff]*)?\$/y;
const quotedName = /(?:[uU]&)?"[^"]*(?:""[^"]*)*"/y;
const stringPrefix = /(?:[eEbBxXnN]|[uU]&)(?=')/y;
/** A string continues after whitespace that contains a newline. */
const continuation =
  /(?:[^\S\n\r]|--[^\n\r]*(?![^\n\r]))*[\n\r](?:\s|--[^\n\r]*(?![^\n\r]))*(?=')/y;

export function matchEnd(pattern: RegExp, sql: string, at: number): number | undefined {
  pattern.lastIndex = at;
  return pattern.test(sql) ? pattern.lastIndex : undefined;
}

/** Also skips comments. */
function skipWhitespace(sql: string, from: number): number {
  let at = from;
  for (;;) {
    const code = sql.charCodeAt(at);
    if (code > 0x2f && code < 0x80) return at;
    const after = matchEnd(whitespace, sql, at) ?? at;
    if (!sql.startsWith("/*", after)) return after;
    at = commentEnd(sql, after);
  }
}

/**
 * The index after the comment. Comments can be nested. One without an end includes the rest of the text.
 */
function commentEnd(sql: string, open: number): number {
  let depth = 1;
  let at = open + 2;
  while (at < sql.length && depth > 0) {
    if (sql.startsWith("*/", at)) depth--;
    else if (sql.startsWith("/*", at)) depth++;
    else {
      at++;
      continue;
    }
    at += 2;
  }
  return at;
}

/** The index after the closing quote. A regular expression would exceed its backtracking limit on a long string. */
function quoteEnd(sql: string, open: number, hasEscapes: boolean): number | undefined {
  for (let at = open + 1; at < sql.length; at++) {
    if (hasEscapes && sql[at] === "\\") at++;
    else if (sql[at] === "'" && sql[++at] !== "'") return at;
  }
  return undefined;
}

function stringEnd(sql: string, at: number, standardStrings: boolean): number | undefined {
  const open = sql[at] === "'" ? at : matchEnd(stringPrefix, sql, at);
  if (open === undefined) return undefined;
  const hasEscapes = (standardStrings ? "eE" : "eEnN'").includes(sql.charAt(at));
  let end = quoteEnd(sql, open, hasEscapes);
  while (end !== undefined) {
    const next = matchEnd(continuation, sql, end);
    const rest = next && quoteEnd(sql, next, hasEscapes);
    if (rest === undefined) break;
    end = rest;
  }
  return end;
}

/** A string that is not closed takes the rest of the text. */
function dollarEnd(sql: string, at: number): number | undefined {
  const open = matchEnd(dollarQuote, sql, at);
  if (open === undefined) return undefined;
  const close = sql.indexOf(sql.slice(at, open), open);
  return close < 0 ? sql.length : close + open - at;
}

/** `at` must not be whitespace. */
function tokenAt(sql: string, at: number, standardStrings: boolean): Token {
  const found = (kind: Token["kind"], to: number): Token => ({ kind, from: at, to });
  // Most tokens need no attempt to match a string.
  const first = sql.charAt(at);
  if ("(),;=".includes(first)) return found("sign", at + 1);
  const isWord =
    kindOf(sql.charCodeAt(at)) === charKind.letter && !"'&".includes(sql.charAt(at + 1));
  if (isWord) return found("word", matchEnd(word, sql, at) ?? at + 1);
  const string = stringEnd(sql, at, standardStrings) ?? dollarEnd(sql, at);
  if (string !== undefined) return found("string", string);
  const quoted = matchEnd(quotedName, sql, at);
  if (quoted !== undefined) return found("quoted", quoted);
  const name = matchEnd(word, sql, at);
  if (name !== undefined) return found("word", name);
  const digits = matchEnd(number, sql, at);
  if (digits !== undefined) return found("number", digits);
  const numbered = matchEnd(parameter, sql, at);
  if (numbered !== undefined) return found("parameter", numbered);
  // Operators of several characters are split, which makes no difference here.
  return found("sign", sql.startsWith("::", at) ? at + 2 : at + 1);
}

/** The first token at or after `from`. A quote that is not closed is a sign. */
export function nextToken(sql: string, from: number, standardStrings = true): Token | undefined {
  const at = skipWhitespace(sql, from);
  return at < sql.length ? tokenAt(sql, at, standardStrings) : undefined;
}

/** The tokens of a text without syntax errors. For other texts the result has no meaning. */
export function tokensOf(sql: string, standardStrings = true): readonly Token[] {
  const tokens: Token[] = [];
  for (let token = nextToken(sql, 0, standardStrings); token !== undefined;) {
    tokens.push(token);
    token = nextToken(sql, token.to, standardStrings);
  }
  return tokens;
}

/**
 * The tokens of a text, with functions for rewriting. Locations in the parse tree are in bytes of UTF-8;
 * here they are indexes of tokens or of the text.
 */
export class TokenizedSql {
  readonly sql: string;
  readonly tokens: readonly Token[];
  /**
   * The index in the text for each byte of its UTF-8 form; null when both are the same. Computed when it is
   * first needed.
   */
  #bytes: Uint32Array | null | undefined;

  constructor(sql: string, standardStrings = true) {
    this.sql = sql;
    this.tokens = tokensOf(sql, standardStrings);
  }

  /** The index of the token that begins at this byte; undefined when none does. */
  tokenAtByte(byte: number): number | undefined {
    if (this.#bytes === undefined) this.#bytes = textIndexes(this.sql);
    return this.tokenAt(this.#bytes === null ? byte : this.#bytes[byte]);
  }

  /** The index of the token that begins at this index of the text. */
  tokenAt(at: number | undefined): number | undefined {
    if (at === undefined) return undefined;
    const index = this.tokensBefore(at);
    return this.fromOf(index) === at ? index : undefined;
  }

  /** The number of tokens that begin before this index of the text. */
  tokensBefore(at: number): number {
    let low = 0;
    let high = this.tokens.length;
    while (low < high) {
      const middle = (low + high) >> 1;
      if (this.fromOf(middle) < at) low = middle + 1;
      else high = middle;
    }
    return low;
  }

  /** After the last token this is the end of the text. */
  fromOf(index: number): number {
    return this.tokens[index]?.from ?? this.sql.length;
  }

  toOf(index: number): number {
    return this.tokens[index]?.to ?? this.sql.length;
  }

  /** Case-insensitive match of a keyword or punctuation. False for quoted identifiers. */
  is(index: number, text: string): boolean {
    const token = this.tokens[index];
    if (token === undefined || token.to - token.from !== text.length) return false;
    if (token.kind !== "word" && token.kind !== "sign") return false;
    return this.sql.slice(token.from, token.to).toLowerCase() === text;
  }

  word(index: number): string {
    const token = this.tokens[index];
    return token?.kind === "word" ? this.sql.slice(token.from, token.to).toLowerCase() : "";
  }

  /** The index of the closing `)` or `]` for the one at `open`; the number of tokens when there is none. */
  close(open: number): number {
    let depth = 0;
    for (let index = open; index < this.tokens.length; index++) {
      if (this.is(index, "(") || this.is(index, "[")) depth++;
      else if (this.is(index, ")") || this.is(index, "]")) depth--;
      if (depth === 0) return index;
    }
    return this.tokens.length;
  }

  /** The index after the qualified name that begins at `index`. */
  nameEnd(index: number): number {
    let at = index + 1;
    while (this.is(at, ".")) at += 2;
    return at;
  }

  /** Splits the tokens from `from` up to `to` at their commas. `to` is not included. */
  items(from: number, to: number): readonly { readonly from: number; readonly to: number }[] {
    const items: { from: number; to: number }[] = [];
    let start = from;
    for (let at = from; at < to; at++) {
      if (this.is(at, "(") || this.is(at, "[")) at = this.close(at);
      else if (this.is(at, ",")) {
        items.push({ from: start, to: at });
        start = at + 1;
      }
    }
    if (start < to) items.push({ from: start, to });
    return items;
  }
}

function textIndexes(sql: string): Uint32Array | null {
  // biome-ignore lint/suspicious/noControlCharactersInRegex: all of ASCII is meant.
  if (/^[\x00-\x7f]*$/.test(sql)) return null;
  const indexes = new Uint32Array(3 * sql.length + 1);
  let byte = 0;
  for (let at = 0; at < sql.length; at++) {
    indexes[byte] = at;
    const code = sql.codePointAt(at) ?? 0;
    // A lone surrogate, which represents another byte, was passed to the parser as three bytes.
    byte += code < 0x80 ? 1 : code < 0x800 ? 2 : code < 0x1_0000 ? 3 : 4;
    if (code >= 0x1_0000) at++;
  }
  indexes[byte] = sql.length;
  return indexes;
}
