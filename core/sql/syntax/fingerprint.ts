/**
 * Normalizes SQL for statement statistics. Unlike `normalizeQuery`, which leaves doubtful input
 * unchanged for the parser, this omits it: the result is shown to other users.
 */
import { hash } from "node:crypto";
import { forDisplay } from "../../wire/encodings.ts";
import { charKind, kindOf } from "./characters.ts";
import { nextToken } from "./tokens.ts";

export type Fingerprint = {
  /** Ignores constants, comments, whitespace, keyword case and list lengths. */
  readonly id: string;
  readonly query: string;
};

export const QUERY_LENGTH_MAX = 2048;
const TOKENS_MAX = 20_000;
/** No other token starts with a quote. */
const CONSTANT = "'";
const ELLIPSIS = "...";

/** `key` is compared and hashed; `text` is shown. */
type Token = { readonly key: string; readonly text: string; readonly isSpaced: boolean };
/** An open parenthesis or bracket, with token indexes. `isList`: it follows IN or ARRAY. */
type Group = { readonly start: number; readonly isList: boolean; itemStart: number };

const constantKinds: ReadonlySet<string> = new Set(["string", "number", "parameter"]);
const beforeUnaryMinus = /^(?:[-+*/%<>=(,[]|select|where|and|or|between|when|then|else|to)$/;
const settingVerbs: ReadonlySet<string> = new Set(["set", "alter", "create", "pgpool"]);
const namingVerbs: ReadonlySet<string> = new Set(["declare", "prepare", "close"]);
const beforeSettingValue: ReadonlySet<string> = new Set(["to", "=", "zone", ","]);
const beforeTimeZone = /^(?:set|local|session)$/;

/** After a syntax error, such as a stray quote, any word may be part of a constant. */
export const unparsableFingerprint: Fingerprint = { id: idOf("?"), query: "<unparsable>" };

/** Unless the SQL `isParsed`, its quoting is unverified, so the text ends at the first string. */
export function fingerprintOf(sql: string, isParsed: boolean): Fingerprint {
  const list = new TokenList();
  for (let at = 0, token = nextToken(sql, 0); token; token = nextToken(sql, at)) {
    const { kind, from, to } = token;
    const isSpaced = from > at;
    const text = constantKinds.has(kind) ? CONSTANT : sql.slice(from, to);
    const isUnclosed = kind === "sign" && (text === "'" || text === '"');
    const isUnsafe = !isParsed && (kind === "string" || list.lastKey === "password");
    if (isUnclosed || isUnsafe || list.tokens.length >= TOKENS_MAX) {
      list.add(ELLIPSIS, isSpaced);
      break;
    }
    // IDs are stable between releases, and count each colon as a token.
    at = text === "::" ? from + 1 : to;
    list.add(text === "::" ? ":" : text, isSpaced);
  }
  const { tokens } = list;
  while (list.lastKey === ";") tokens.pop();
  // Queries that share an analysis must share an id, and `normalizeQuery` keeps three constants.
  const keys = tokens.map(({ key }) => key).join(" ");
  return { id: idOf(keys.replace(/'(?: , '){3,}/g, "' , ' , '")), query: format(tokens) };
}

function idOf(keys: string): string {
  return hash("sha256", keys, "hex").slice(0, 16);
}

function format(tokens: readonly Token[]): string {
  let query = "";
  let count = 0;
  for (const { key, text, isSpaced } of tokens) {
    if (isSpaced && query !== "") query += " ";
    query += key === CONSTANT ? `$${++count}` : text;
    if (query.length <= QUERY_LENGTH_MAX) continue;
    query = query.slice(0, QUERY_LENGTH_MAX - ELLIPSIS.length) + ELLIPSIS;
    break;
  }
  // Copy it, since slices would retain the source.
  return Buffer.from(forDisplay(query)).toString();
}

/** Masks unquoted values and drops repeated list items and rows as tokens are added. */
class TokenList {
  readonly tokens: Token[] = [];
  readonly #groups: Group[] = [];
  #verb = "";
  #setting: "none" | "name" | "value" = "none";

  get lastKey(): string {
    return this.tokens.at(-1)?.key ?? "";
  }

  add(text: string, isSpaced: boolean): void {
    const { tokens, lastKey } = this;
    // The ID must not depend on the client's encoding.
    const decoded = forDisplay(text);
    const word = text[0] === '"' ? decoded : decoded.toLowerCase();
    const key = this.#isValue(word) ? CONSTANT : word;
    this.#trackStatement(key);
    if (key === CONSTANT && lastKey === "-" && beforeUnaryMinus.test(tokens.at(-2)?.key ?? "")) {
      tokens.push({ key, text, isSpaced: tokens.pop()?.isSpaced === true });
      return;
    }
    if (key === ")" || key === "]") {
      this.#close({ key, text, isSpaced });
      return;
    }
    if (key === ",") this.#endItem();
    if (key === "(" || key === "[") {
      const isList = lastKey === (key === "(" ? "in" : "array");
      this.#groups.push({ start: tokens.length, isList, itemStart: tokens.length + 1 });
    }
    tokens.push({ key, text, isSpaced });
  }

  #isValue(key: string): boolean {
    if (key[0] !== '"' && kindOf(key.charCodeAt(0)) !== charKind.letter) return false;
    const { lastKey } = this;
    if (this.#setting === "value" && beforeSettingValue.has(lastKey)) return true;
    if (key === "null" || key === "true" || key === "false")
      return lastKey !== "is" && lastKey !== "not";
    // Drivers generate a new name each time.
    if (this.#verb === "deallocate") return key !== "all" && key !== "prepare";
    const followsVerb = (this.tokens.at(-2)?.key ?? ";") === ";";
    if (followsVerb && namingVerbs.has(lastKey)) return key !== "all" && key !== "transaction";
    return lastKey === "savepoint";
  }

  #trackStatement(key: string): void {
    this.#verb = key === ";" ? "" : this.#verb || key;
    const isSetTimeZone =
      key === "zone" &&
      this.lastKey === "time" &&
      beforeTimeZone.test(this.tokens.at(-2)?.key ?? "");
    const endsName = key === "to" || key === "=" || isSetTimeZone;
    if (key === ";" || key === ")") this.#setting = "none";
    else if (key === "set" && settingVerbs.has(this.#verb)) this.#setting = "name";
    else if (this.#setting === "name" && endsName) this.#setting = "value";
  }

  #endItem(): void {
    const group = this.#groups.at(-1);
    if (group?.isList !== true) return;
    this.#dropIfRepeated(group.itemStart);
    group.itemStart = this.tokens.length + 1;
  }

  #close(token: Token): void {
    const { tokens } = this;
    this.#endItem();
    const group = this.#groups.pop();
    if (group?.isList && tokens[group.start + 1]?.key === CONSTANT)
      tokens.push({ key: ELLIPSIS, text: `, ${ELLIPSIS}`, isSpaced: false });
    tokens.push(token);
    if (group !== undefined) this.#dropIfRepeated(group.start);
  }

  /** Drops the tokens from `start` and the comma before them, if they repeat the previous item. */
  #dropIfRepeated(start: number): void {
    const { tokens } = this;
    const distance = tokens.length - start + 1;
    if (distance <= 1 || tokens[start - 1]?.key !== ",") return;
    for (let at = start; at < tokens.length; at++)
      if (tokens[at]?.key !== tokens[at - distance]?.key) return;
    tokens.length = start - 1;
  }
}
