/**
 * Finds the statements and names of SQL that is too long to parse, in one pass that allocates
 * nothing per token. The text may arrive in pieces. Assumes standard_conforming_strings.
 */
import { charKind, kindOf, wordChars } from "./characters.ts";
import { dollarQuote, matchEnd } from "./tokens.ts";

/** `query`: SELECT, INSERT, UPDATE, DELETE or MERGE. `control`: it begins or ends a transaction. */
export type StatementClass = "query" | "control" | "other";

const queryVerbs = new Set(["select", "with", "values", "insert", "update", "delete", "merge"]);
const controlVerbs = new Set(["begin", "start", "commit", "end", "rollback"]);
const savepointVerbs = new Set(["savepoint", "release"]);
/** A query with one of these words may change the session. */
const stateWords = new Set(["set_config", "pg_settings", "setseed"]);

const NAMES_MAX = 2000;
/** Characters that wait for the next piece, so that no ordinary token is cut. */
const LOOKAHEAD = 256;
const RECENT_WORDS = 256;

export class SqlOutline {
  statementCount = 0;
  /** Whether all statements so far are queries or transaction control. */
  hasOnlyQueries = true;
  /** Keywords and identifiers in lower case, and quoted identifiers with their quotes. */
  readonly names = new Set<string>();
  /** The `names` that precede a parenthesis. */
  readonly calls = new Set<string>();
  hasAllNames = true;
  /** A string may end elsewhere with standard_conforming_strings off, or in an encoding such as SJIS. */
  isAmbiguous = false;

  readonly #onStatement: ((kind: StatementClass, end: number) => void) | undefined;
  #rest = "";
  #inside: "code" | "string" | "escape_string" | "dollar" | "line_comment" | "comment" = "code";
  #dollarTag = "";
  #commentDepth = 0;
  /** A string that continues an escape string on the next line is one too. */
  #followsEscapeString = false;
  #statement: StatementClass | undefined;
  /** The last token, if it is a name. */
  #name = "";
  readonly #recentWords: string[] = new Array(RECENT_WORDS).fill("");
  readonly #recentNames: string[] = new Array(RECENT_WORDS).fill("");

  /** `onStatement` gets the index of each statement's end in the current piece. */
  constructor(onStatement?: (kind: StatementClass, end: number) => void) {
    this.#onStatement = onStatement;
  }

  add(piece: string, isLast: boolean): this {
    const sql = this.#rest + piece;
    const limit = isLast ? sql.length : sql.length - LOOKAHEAD;
    let at = 0;
    while (at < limit) at = this.#advance(sql, at, limit);
    if (isLast) this.#endStatement(sql.length);
    else this.isAmbiguous ||= at > 0 && at >= sql.length;
    this.#rest = sql.slice(at);
    return this;
  }

  #advance(sql: string, at: number, limit: number): number {
    switch (this.#inside) {
      case "code":
        return this.#code(sql, at, limit);
      case "string":
        return this.#string(sql, at, limit);
      case "escape_string":
        return this.#escapeString(sql, at, limit);
      case "dollar":
        return this.#dollarString(sql, at, limit);
      case "line_comment":
        return this.#lineComment(sql, at, limit);
      case "comment":
        return this.#comment(sql, at, limit);
    }
  }

  #code(sql: string, from: number, limit: number): number {
    let at = from;
    while (at < limit && this.#inside === "code") {
      const code = sql.charCodeAt(at);
      const kind = kindOf(code);
      if (kind === charKind.space) at++;
      else if (kind === charKind.letter) at = this.#word(sql, at);
      else at = this.#sign(sql, at, code);
    }
    return at;
  }

  #word(sql: string, from: number): number {
    let to = from + 1;
    for (; to < sql.length; to++) {
      const code = sql.charCodeAt(to);
      if (code < 128 && wordChars[code] === 0) break;
    }
    if (to === from + 1 && (sql.charCodeAt(from) | 0x20) === 0x65 && sql[to] === "'") {
      this.#followsEscapeString = true;
      return to;
    }
    // A script may have a savepoint for each row.
    const isSavepoint = this.#statement === "other" && savepointVerbs.has(this.#name);
    this.#onName(isSavepoint ? sql.slice(from, to).toLowerCase() : this.#nameAt(sql, from, to));
    return to;
  }

  #nameAt(sql: string, from: number, to: number): string {
    const slot =
      (31 * sql.charCodeAt(from) + 7 * sql.charCodeAt(to - 1) + to - from) % RECENT_WORDS;
    const recent = this.#recentWords[slot] as string;
    if (recent.length === to - from && sql.startsWith(recent, from))
      return this.#recentNames[slot] as string;
    const word = sql.slice(from, to);
    const name = word.startsWith('"') ? word : word.toLowerCase();
    this.#recentWords[slot] = word;
    this.#recentNames[slot] = name;
    if (this.names.size < NAMES_MAX) this.names.add(name);
    else this.hasAllNames = false;
    return name;
  }

  #onName(name: string): void {
    if (this.#statement === undefined)
      this.#statement = queryVerbs.has(name)
        ? "query"
        : controlVerbs.has(name)
          ? "control"
          : "other";
    // SELECT INTO creates a table, and COMMIT PREPARED may commit DDL.
    else if (name === "into" && this.#name !== "insert" && this.#name !== "merge")
      this.#statement = "other";
    else if (this.#statement === "control" && !controlOptions.has(name)) this.#statement = "other";
    else if (name.length > 6 && stateWords.has(name[0] === '"' ? name.slice(1, -1) : name))
      this.#statement = "other";
    this.#name = name;
    this.#followsEscapeString = false;
  }

  #sign(sql: string, at: number, code: number): number {
    switch (code) {
      case 0x2d: // -
        if (sql[at + 1] !== "-") break;
        this.#inside = "line_comment";
        return at + 2;
      case 0x2f: // /
        if (sql[at + 1] !== "*") break;
        this.#inside = "comment";
        this.#commentDepth = 1;
        return at + 2;
      case 0x22: {
        const to = sql.indexOf('"', at + 1) + 1 || sql.length;
        this.#onName(this.#nameAt(sql, at, to));
        return to;
      }
      case 0x27: // '
        this.#inside = this.#followsEscapeString ? "escape_string" : "string";
        break;
      case 0x24: {
        const to = matchEnd(dollarQuote, sql, at);
        if (to === undefined) break;
        this.#inside = "dollar";
        this.#dollarTag = sql.slice(at, to);
        this.isAmbiguous ||= to - at > LOOKAHEAD;
        return to;
      }
      case 0x28: // (
        if (this.#name !== "" && this.hasAllNames) this.calls.add(this.#name);
        break;
      case 0x3b: // ;
        this.#endStatement(at);
        this.#name = "";
        return at + 1;
    }
    this.#statement ??= code === 0x28 ? "query" : "other";
    this.#name = "";
    this.#followsEscapeString = false;
    return at + 1;
  }

  #endStatement(end: number): void {
    if (this.#statement === undefined) return;
    this.statementCount++;
    this.hasOnlyQueries &&= this.#statement !== "other";
    this.#onStatement?.(this.#statement, end);
    this.#statement = undefined;
  }

  /** A doubled quote counts as two adjacent strings. */
  #string(sql: string, from: number, limit: number): number {
    const quote = sql.indexOf("'", from);
    if (quote < 0) return limit;
    this.isAmbiguous ||= sql[quote - 1] === "\\";
    this.#inside = "code";
    return quote + 1;
  }

  #escapeString(sql: string, from: number, limit: number): number {
    let at = from;
    for (; at < limit; at++) {
      const code = sql.charCodeAt(at);
      if (code === 0x27) {
        this.#inside = "code";
        this.#followsEscapeString = true;
        return at + 1;
      }
      if (code === 0x5c) at++;
      else if (code >= 0x80 && sql[at + 1] === "\\") this.isAmbiguous = true;
    }
    return at;
  }

  #dollarString(sql: string, from: number, limit: number): number {
    const close = sql.indexOf(this.#dollarTag, from);
    if (close < 0) return limit;
    this.#inside = "code";
    this.#statement ??= "other";
    return close + this.#dollarTag.length;
  }

  #lineComment(sql: string, from: number, limit: number): number {
    let at = from;
    while (at < limit && sql[at] !== "\n" && sql[at] !== "\r") at++;
    if (at < limit) this.#inside = "code";
    return at;
  }

  #comment(sql: string, from: number, limit: number): number {
    let at = from;
    while (at < limit && this.#commentDepth > 0) {
      const two = sql.charCodeAt(at) * 0x1_0000 + sql.charCodeAt(at + 1);
      const change = two === 0x2f_002a ? 1 : two === 0x2a_002f ? -1 : 0;
      this.#commentDepth += change;
      at += change === 0 ? 1 : 2;
    }
    if (this.#commentDepth === 0) this.#inside = "code";
    return at;
  }
}

const controlOptions = new Set([
  ...["transaction", "work", "isolation", "level", "serializable", "repeatable", "read"],
  ...["committed", "write", "only"],
]);

/** A statement is outlined several times in a row. Texts beyond this length are not retained. */
const RETAINED_LENGTH_MAX = 4 * 1024 * 1024;
let last: { readonly sql: string; readonly outline: SqlOutline } | undefined;

export function outlineOf(sql: string): SqlOutline {
  if (last?.sql === sql) return last.outline;
  const outline = new SqlOutline().add(sql, true);
  if (sql.length <= RETAINED_LENGTH_MAX) last = { sql, outline };
  return outline;
}
