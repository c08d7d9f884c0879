/**
 * Normalizes constants, so that queries differing only in constants are parsed once. Follows
 * PostgreSQL's "Lexical Structure" with standard_conforming_strings on. Ambiguous input is left
 * unchanged, which only costs another parse.
 *
 * The result is valid SQL with the same structure: comments other than routing hints are emptied,
 * and each constant is replaced by one of the same kind. Lists of constants or of identical rows
 * are cut to three items.
 */

import {
  charKind,
  INT_DIGITS_MIN,
  isOrdinaryChar,
  isPrefixed,
  isWord,
  kindOf,
  normalizeNumber,
  skim,
  skimActions,
  wordChars,
} from "./characters.ts";
import { hasRoutingHint } from "./routing_hint.ts";
import { isTimeWord } from "./time_expressions.ts";

export type NormalizedQuery = {
  readonly text: string;
  /**
   * Whether all queries with this normalized form have the same analysis. False if it depends on
   * constants (SET, PREPARE, …) or lexing was ambiguous.
   */
  readonly shareable: boolean;
  /** Another statement follows a top-level semicolon. */
  readonly multiStatement: boolean;
};

/** Statements whose analysis does not depend on constants. */
const shareableVerbs: ReadonlySet<string> = new Set([
  "select",
  "with",
  "values",
  "table",
  "insert",
  "update",
  "delete",
  "merge",
  "explain",
  "call",
]);

/** PostgreSQL's grammar distinguishes list lengths only up to three. */
const LIST_ITEMS_MAX = 3;

export function normalizeQuery(sql: string): NormalizedQuery {
  return new QueryNormalizer(sql, false, Infinity).read();
}

/** Undefined as soon as the result is longer than `lengthMax`. */
export function normalizeUpTo(sql: string, lengthMax: number): NormalizedQuery | undefined {
  return new QueryNormalizer(sql, false, lengthMax).readCompletely();
}

/** Token limit for a long query: about 20 ms of CPU. */
const TOKENS_MAX = 250_000;

/** Also shortens parameter lists and drops parameter numbers. Undefined if a limit is reached. */
export function normalizeLongQuery(sql: string, lengthMax: number): NormalizedQuery | undefined {
  return new QueryNormalizer(sql, true, lengthMax).readCompletely();
}

const TERMINATE_LENGTH = "pg_terminate_backend".length;
const CANCEL_LENGTH = "pg_cancel_backend".length;
const SETTING_LENGTH = "current_setting".length;
const SET_CONFIG_LENGTH = "set_config".length;
const LETTER_C = 0x63;
const LETTER_P = 0x70;
const LETTER_S = 0x73;
const settingFunction = /^(?:current_setting|set_config)$/i;
/** An unambiguous first argument of current_setting() or set_config(). */
const settingArgument = /\s*\(\s*(?:'[^']*'|[\w.$]+)(?=\s*[,)])/y;

const numberPattern = /(?:\d+(?:\.\d*)?|\.\d+)(?:[eE][+-]?\d+)?/y;
const dollarPattern = /\$(?:[A-Za-z_\x80-\uffff][\w\x80-\uffff]*)?\$/y;

const plainCast =
  /::(?:pg_catalog\.)?(?:int[248]?|integer|bigint|smallint|text|varchar|character varying|uuid|numeric|bool|boolean|float8|double precision)(?:\(\d+\))?(?![\w.[(])/iy;

/**
 * Whitespace and line comments followed by a quote continue a literal. Comments are matched whole
 * to avoid exponential backtracking on dashes.
 */
const stringContinuation = /(?:\s|--[^\n\r]*(?![^\n\r]))*'/y;

type ConstantList = {
  /** Normalized output: "(" and up to three constants. */
  group: string;
  count: number;
  last: string;
  /** The index after the last constant. */
  gapAt: number;
  /** Whether a comma follows it. */
  comma: boolean;
  /** Whether a list and a comma come before this list. */
  readonly after: boolean;
};

class QueryNormalizer {
  readonly #sql: string;
  readonly #condenses: boolean;
  readonly #lengthMax: number;
  #tokensLeft = TOKENS_MAX;
  #out = "";
  /** Everything before this index is in `#out` or left out. */
  #from = 0;
  #at = 0;
  #shareable = true;
  #statementOpen = false;
  #statements = 0;
  /** Where the last word is. */
  #wordFrom = 0;
  #wordTo = 0;

  /** The open parenthesis, while it contains only constants and commas. */
  #list: ConstantList | undefined;
  /** The last closed list and its repeat count, while at most a comma has followed. */
  #row: { text: string; repeats: number; comma: boolean } | undefined;

  constructor(sql: string, condenses: boolean, lengthMax: number) {
    this.#sql = sql;
    this.#condenses = condenses;
    this.#lengthMax = lengthMax;
  }

  get #isWithinLimits(): boolean {
    return this.#tokensLeft > 0 && this.#out.length <= this.#lengthMax;
  }

  readCompletely(): NormalizedQuery | undefined {
    const normalized = this.read();
    return this.#isWithinLimits ? normalized : undefined;
  }

  read(): NormalizedQuery {
    const sql = this.#sql;
    for (; this.#condenses && this.#at < sql.length && this.#isWithinLimits; this.#tokensLeft--)
      this.#token();
    while (this.#at < sql.length && this.#isWithinLimits) {
      if (this.#statementOpen && this.#list === undefined && this.#row === undefined) this.#skim();
      if (this.#at < sql.length) this.#token();
    }
    this.#breakList();
    this.#flush(sql.length);
    return {
      text: this.#out,
      shareable: this.#shareable,
      multiStatement: this.#statements > 1,
    };
  }

  /** Skips words, single spaces and operators, which need no change. `#token` handles the rest. */
  #skim(): void {
    const sql = this.#sql;
    const end = sql.length;
    let at = this.#at;
    while (at < end) {
      const code = sql.charCodeAt(at);
      const action = code < 128 ? skimActions[code] : skim.word;
      if (action === skim.word) {
        let to = at + 1;
        for (; to < end; to++) {
          const next = sql.charCodeAt(to);
          if (next < 128 && wordChars[next] === 0) break;
        }
        // Stop at literal prefixes and at the four functions whose constants matter.
        const length = to - at;
        if (length === TERMINATE_LENGTH) break;
        if (length === CANCEL_LENGTH && (code | 32) === LETTER_P) break;
        if (length === SETTING_LENGTH && (code | 32) === LETTER_C) break;
        if (length === SET_CONFIG_LENGTH && (code | 32) === LETTER_S) break;
        if (length === 1 && isPrefixed(sql.charCodeAt(to))) break;
        this.#wordFrom = at;
        this.#wordTo = to;
        at = to;
      } else if (action === skim.pass) {
        at++;
      } else if (action === skim.stop || !isOrdinaryChar(code, sql, at + 1)) {
        break;
      } else {
        at++;
      }
    }
    this.#at = at;
  }

  #token(): void {
    const code = this.#sql.charCodeAt(this.#at);
    switch (kindOf(code)) {
      case charKind.space:
        this.#space();
        return;
      case charKind.letter:
        this.#word();
        return;
      case charKind.digit:
        this.#number();
        return;
      default:
        this.#punctuation(code);
    }
  }

  #punctuation(code: number): void {
    const next = this.#sql.charCodeAt(this.#at + 1);
    switch (code) {
      case 0x27: // '
        this.#string(this.#at, false);
        return;
      case 0x22: // "
        this.#quotedName();
        return;
      case 0x24: // $
        this.#dollar();
        return;
      case 0x28: // (
        this.#open();
        return;
      case 0x29: // )
        this.#close();
        return;
      case 0x2c: // ,
        this.#comma();
        return;
      case 0x3b: // ;
        this.#copyChar();
        this.#statementOpen = false;
        return;
      case 0x2e: // .
        if (kindOf(next) === charKind.digit) this.#number();
        else this.#copyChar();
        return;
      case 0x2d: // -
        if (next === 0x2d) this.#lineComment();
        else this.#copyChar();
        return;
      case 0x2f: // /
        if (next === 0x2a) this.#blockComment();
        else this.#copyChar();
        return;
      default:
        this.#copyChar();
    }
  }

  /** Copies a character, ending any constant list. */
  #copyChar(): void {
    this.#significant("");
    this.#at++;
  }

  /**
   * Called for each token except whitespace and comments. A statement's first token is its verb.
   */
  #significant(verb: string): void {
    this.#breakList();
    this.#begin(verb);
  }

  #begin(verb: string): void {
    if (this.#statementOpen || this.#sql.charCodeAt(this.#at) === 0x3b) return;
    this.#statementOpen = true;
    this.#statements++;
    if (verb !== "(" && !shareableVerbs.has(verb.toLowerCase())) this.#shareable = false;
  }

  #flush(to: number): void {
    if (to > this.#from) this.#out += this.#sql.slice(this.#from, to);
    this.#from = to;
  }

  /** Replaces the token from here to `end` by `text`. */
  #replace(end: number, text: string): void {
    this.#flush(this.#at);
    this.#out += text;
    this.#from = end;
    this.#at = end;
  }

  #space(): void {
    const sql = this.#sql;
    let end = this.#at;
    let newline = false;
    for (; end < sql.length && kindOf(sql.charCodeAt(end)) === charKind.space; end++) {
      const code = sql.charCodeAt(end);
      if (code === 10 || code === 13) newline = true;
    }
    if (this.#list !== undefined || this.#row !== undefined || end === this.#at + 1) {
      this.#at = end;
      return;
    }
    // A newline joins string constants, so it must not become a space.
    this.#replace(end, newline ? "\n" : " ");
  }

  #lineComment(): void {
    this.#breakList();
    const sql = this.#sql;
    let end = this.#at + 2;
    while (end < sql.length && sql.charCodeAt(end) !== 10 && sql.charCodeAt(end) !== 13) end++;
    this.#replace(end, "--");
  }

  #blockComment(): void {
    this.#breakList();
    const sql = this.#sql;
    let depth = 1;
    let end = this.#at + 2;
    while (depth > 0 && end < sql.length) {
      const two = sql.charCodeAt(end) * 256 + sql.charCodeAt(end + 1);
      if (two === 0x2a2f) depth--;
      else if (two === 0x2f2a) depth++;
      end += two === 0x2a2f || two === 0x2f2a ? 2 : 1;
    }
    if (depth > 0) this.#unterminated();
    else if (hasRoutingHint(sql.slice(this.#at, end))) this.#replace(end, "/*NO LOAD BALANCE*/");
    else this.#replace(end, "/**/");
  }

  /** Leaves the rest unchanged; the parser reports the error. */
  #unterminated(): void {
    this.#shareable = false;
    this.#begin("");
    this.#at = this.#sql.length;
  }

  #quotedName(): void {
    this.#significant("");
    const end = this.#quotedEnd(this.#at, '"');
    if (end === undefined) {
      this.#unterminated();
      return;
    }
    const name = this.#sql.slice(this.#at, end);
    this.#at = end;
    if (name === '"current_setting"' || name === '"set_config"') this.#settingName();
  }

  /** Preserves the setting name, since the analysis depends on it. */
  #settingName(): void {
    settingArgument.lastIndex = this.#at;
    if (settingArgument.test(this.#sql)) this.#at = settingArgument.lastIndex;
    else this.#shareable = false;
  }

  /** The index after the closing quote. A doubled quote does not end the text. */
  #quotedEnd(open: number, quote: string): number | undefined {
    let end = this.#sql.indexOf(quote, open + 1);
    while (end >= 0 && this.#sql[end + 1] === quote) end = this.#sql.indexOf(quote, end + 2);
    return end < 0 ? undefined : end + 1;
  }

  #word(): void {
    const sql = this.#sql;
    let end = this.#at + 1;
    while (end < sql.length && isWord(sql.charCodeAt(end))) end++;
    const word = sql.slice(this.#at, end);
    const next = sql.charCodeAt(end);
    if (next === 0x27 && end === this.#at + 1 && "eEbBxXnN".includes(word)) {
      this.#significant("");
      this.#string(end, word === "e" || word === "E");
      return;
    }
    // U&"…" and U&'…' may take a UESCAPE clause, whose constant is part of the token.
    if (next === 0x26 && (word === "u" || word === "U")) this.#shareable = false;
    if (word.length >= CANCEL_LENGTH && /^pg_(?:terminate|cancel)_backend$/i.test(word))
      this.#shareable = false;
    this.#significant(word);
    this.#wordFrom = this.#at;
    this.#wordTo = end;
    this.#at = end;
    const mayNameSetting = word.length === SETTING_LENGTH || word.length === SET_CONFIG_LENGTH;
    if (mayNameSetting && settingFunction.test(word)) this.#settingName();
  }

  /** `quote` is the offset of the opening quote, which may follow a prefix letter. */
  #string(quote: number, escapes: boolean): void {
    const end = escapes ? this.#escapedEnd(quote) : this.#quotedEnd(quote, "'");
    if (end === undefined) {
      this.#unterminated();
      return;
    }
    const prefix = this.#sql.slice(this.#at, quote);
    if (prefix !== "") {
      // An escape may be malformed, and a bit string cannot contain a doubled quote. The parser checks
      // that.
      const inside = this.#sql.slice(quote + 1, end - 1);
      if (inside.includes("\\") || inside.includes("'") || isTimeWord(inside)) {
        this.#at = end;
      } else this.#replace(end, `${prefix}''`);
      // The prefix also applies to a continuation on the next line.
      stringContinuation.lastIndex = end;
      if (stringContinuation.test(this.#sql)) this.#shareable = false;
      return;
    }
    const isTimeLiteral = isTimeWord(this.#sql, quote + 1, end - 1);
    this.#constant(end, isTimeLiteral ? this.#sql.slice(quote, end) : "''");
  }

  #escapedEnd(open: number): number | undefined {
    const sql = this.#sql;
    for (let at = open + 1; at < sql.length; at++) {
      const code = sql.charCodeAt(at);
      if (code === 0x5c) at++;
      else if (code === 0x27) {
        if (sql.charCodeAt(at + 1) !== 0x27) return at + 1;
        at++;
      }
    }
    return undefined;
  }

  #dollar(): void {
    const sql = this.#sql;
    const isParameter = kindOf(sql.charCodeAt(this.#at + 1)) === charKind.digit;
    dollarPattern.lastIndex = this.#at;
    const tag = isParameter ? undefined : dollarPattern.exec(sql)?.[0];
    if (tag === undefined) {
      // A parameter keeps its number.
      let end = this.#at + 1;
      while (end < sql.length && isWord(sql.charCodeAt(end))) end++;
      if (this.#condenses) {
        this.#constant(end, "$1");
        return;
      }
      this.#significant("");
      this.#at = end;
      return;
    }
    const close = sql.indexOf(tag, this.#at + tag.length);
    if (close < 0) {
      this.#significant("");
      this.#unterminated();
      return;
    }
    const end = close + tag.length;
    const isTimeLiteral = isTimeWord(sql, this.#at + tag.length, close);
    this.#constant(end, isTimeLiteral ? sql.slice(this.#at, end) : "$$$$");
  }

  #number(): void {
    const sql = this.#sql;
    let stop = this.#at;
    while (kindOf(sql.charCodeAt(stop)) === charKind.digit) stop++;
    const after = sql.charCodeAt(stop);
    const short = stop > this.#at && stop - this.#at < INT_DIGITS_MIN;
    if (short && after !== 0x2e && !isWord(after) && !this.#followsFloat()) {
      this.#constant(stop, "1");
    } else this.#unusualNumber();
  }

  /** float(20) and float(30) are different types. */
  #followsFloat(): boolean {
    if (this.#wordTo - this.#wordFrom !== 5) return false;
    return this.#sql.slice(this.#wordFrom, this.#wordTo).toLowerCase() === "float";
  }

  #unusualNumber(): void {
    const sql = this.#sql;
    numberPattern.lastIndex = this.#at;
    const digits = numberPattern.exec(sql)?.[0] ?? "";
    const end = this.#at + digits.length;
    const next = sql.charCodeAt(end);
    const plain = normalizeNumber(digits);
    if (plain === undefined || isWord(next) || next === 0x2e || this.#followsFloat()) {
      this.#significant("");
      let stop = end;
      while (stop < sql.length && (isWord(sql.charCodeAt(stop)) || sql[stop] === ".")) stop++;
      this.#at = Math.max(stop, this.#at + 1);
      return;
    }
    this.#constant(end, plain);
  }

  // ------------------------------------------------------------ lists of constants

  #constant(after: number, text: string): void {
    const list = this.#list;
    const end = this.#condenses ? this.#skipCast(after) : after;
    this.#begin("");
    if (list === undefined || (list.count > 0 && !list.comma)) {
      this.#breakList();
      this.#replace(end, text);
      return;
    }
    if (list.count < LIST_ITEMS_MAX) list.group += list.count === 0 ? text : `,${text}`;
    list.count++;
    list.last = text;
    list.comma = false;
    list.gapAt = end;
    this.#at = end;
  }

  /** Drops casts that do not affect the analysis. Some drivers add one to each parameter. */
  #skipCast(end: number): number {
    plainCast.lastIndex = end;
    return plainCast.test(this.#sql) ? plainCast.lastIndex : end;
  }

  #open(): void {
    const after = this.#list === undefined && this.#row !== undefined && this.#row.comma;
    if (!after) this.#significant("(");
    this.#begin("(");
    if (!after) this.#flush(this.#at);
    this.#at++;
    this.#list = { group: "(", count: 0, gapAt: this.#at, comma: false, after, last: "" };
  }

  #comma(): void {
    const list = this.#list;
    if (list !== undefined && list.count > 0 && !list.comma) list.comma = true;
    else if (list === undefined && this.#row !== undefined && !this.#row.comma) {
      this.#row.comma = true;
    } else {
      this.#significant("");
    }
    this.#at++;
  }

  #close(): void {
    const list = this.#list;
    if (list === undefined || list.count === 0 || list.comma) {
      this.#copyChar();
      return;
    }
    const text = `${list.group})`;
    const repeats = list.after && this.#row?.text === text ? this.#row.repeats + 1 : 1;
    if (repeats <= LIST_ITEMS_MAX) this.#out += list.after ? `,${text}` : text;
    this.#at++;
    this.#from = this.#at;
    this.#list = undefined;
    this.#row = { text, repeats, comma: false };
  }

  /** The list ends with something else, so its constants are written as they are. */
  #breakList(): void {
    const list = this.#list;
    this.#list = undefined;
    this.#row = undefined;
    if (list === undefined) return;
    const before = list.after ? `,${list.group}` : list.group;
    // The last constant may be a string continued on the next line.
    this.#out += list.count > LIST_ITEMS_MAX ? `${before},${list.last}` : before;
    this.#from = list.gapAt;
  }
}
