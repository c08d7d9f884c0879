/** The tokens of procedural code or of a fragment of dynamic SQL, with names and strings decoded. */
import { truncateBytes } from "../../base/truncate.ts";
import { tokensOf } from "./tokens.ts";

type CodeToken = {
  readonly text: string;
  readonly word?: string;
  readonly name?: string;
  readonly string?: string;
};

export const wordSet = (words: string): ReadonlySet<string> => new Set(words.split(" "));

/** In bytes. PostgreSQL truncates longer names. */
const NAME_SIZE_MAX = 63;

/** Stands for a computed part of a string, as in format(). */
const PLACEHOLDER = "%s";
const afterOperand = wordSet("| , ) ; then else loop");

export class CodeTokens {
  readonly #tokens: readonly CodeToken[];
  readonly #closing = new Map<number, number>();

  constructor(source: string, standardStrings = true) {
    this.#tokens = tokensOf(source, standardStrings).map(({ kind, from, to }) => {
      const text = source.slice(from, to);
      if (kind === "string") return { text, string: stringValue(text) };
      if (kind === "quoted")
        return { text, name: text.slice(text.indexOf('"') + 1, -1).replaceAll('""', '"') };
      const word = text.toLowerCase();
      return kind === "word" ? { text, word, name: word } : { text, word };
    });
    const open: number[] = [];
    for (const [at, { word }] of this.#tokens.entries()) {
      if (word === "(" || word === "[") open.push(at);
      else if (word === ")" || word === "]") this.#closing.set(open.pop() ?? -1, at);
    }
  }

  get length(): number {
    return this.#tokens.length;
  }

  /** As written, with quotes and escapes. */
  text(at: number): string {
    return this.#tokens[at]?.text ?? "";
  }

  /** A lowercase keyword or punctuation; "" for a quoted token. */
  word(at: number): string {
    return this.#tokens[at]?.word ?? "";
  }

  name(at: number): string | undefined {
    return this.#tokens[at]?.name;
  }

  string(at: number): string | undefined {
    return this.#tokens[at]?.string;
  }

  /** False if PostgreSQL may decode, fold or truncate the name or string differently. */
  isExact(at: number): boolean {
    const { text = "", word, name } = this.#tokens[at] ?? {};
    if (/^u&/i.test(text)) return false;
    if (name === undefined) return !/^e'/i.test(text) || !/\\[\dbfxuU]/.test(text);
    const isFolded = word === undefined || /^[\w$]+$/.test(text);
    return isFolded && truncateBytes(name, NAME_SIZE_MAX) === name;
  }

  /** The index of the last part of the qualified name that starts at this token. */
  lastPart(from: number): number {
    let at = from;
    while (this.word(at + 1) === ".") at += 2;
    return at;
  }

  /** The index of the first of these words outside parentheses, or `length`. */
  find(words: ReadonlySet<string>, from: number): number {
    let at = from;
    while (at < this.length && !words.has(this.word(at))) at = (this.#closing.get(at) ?? at) + 1;
    return at;
  }

  /** The index of the matching parenthesis or bracket, or `length`. */
  close(open: number): number {
    return this.#closing.get(open) ?? this.length;
  }

  /** The strings outside RAISE statements, with `||` applied, except those at these indexes. */
  *strings(except: ReadonlySet<number>): Generator<string> {
    const joined = new Set(except);
    let isMessage = false;
    for (const [at, { word, name, string }] of this.#tokens.entries()) {
      if (word === ";" || word === "raise") isMessage = word === "raise";
      if (isMessage || joined.has(at)) continue;
      // Other procedural languages have strings in double quotes.
      if (name?.includes(" ")) yield name;
      if (string === undefined) continue;
      // An appended SET without a name usually continues an UPDATE.
      const isClause = this.word(at - 1) === "|" && /^\s*set\s+(?![\s\w])/i.test(string);
      yield (isClause ? PLACEHOLDER : "") + string + this.#appended(at + 1, joined);
    }
  }

  /** The text that `||` appends from this token on. Adds the indexes of its strings to `joined`. */
  #appended(from: number, joined: Set<number>): string {
    let text = "";
    for (let at = from; this.word(at) === "|" && this.word(at + 1) === "|";) {
      at += 2;
      if (joined.has(at)) break;
      joined.add(at);
      text += this.string(at) ?? PLACEHOLDER;
      at = this.find(afterOperand, at);
    }
    return text;
  }
}

/** A doubled quote, or the gap between the lines of a continued string. */
const quotes = /'(?:\s|--[^\n\r]*[\n\r])*'/g;
const quotesOrEscape = new RegExp(String.raw`${quotes.source}|\\.`, "gs");

/** Numeric escapes are not decoded. */
function stringValue(token: string): string {
  if (token.startsWith("$")) {
    const tagLength = token.indexOf("$", 1) + 1;
    return token.slice(tagLength, -tagLength);
  }
  const body = token.slice(token.indexOf("'") + 1, -1);
  return body.replace(/^e/i.test(token) ? quotesOrEscape : quotes, (found) => {
    if (found.startsWith("'")) return found === "''" ? "'" : "";
    return /[nrt]/.test(found) ? "\n" : found.charAt(1);
  });
}
