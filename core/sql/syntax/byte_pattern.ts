/**
 * Query bytes with placeholders for integers and simple strings, to match messages without
 * decoding. Time-dependent literals such as 'now' never match a placeholder.
 */
import { mayBeTimeWord } from "./time_expressions.ts";

/** A number with more digits may not fit int4. */
export const DIGITS_MAX = 9;
/** Integers that are not part of a name, a parameter or another number. */
const integers = /(?<![\w$.\x80-\uffff])\d{1,9}(?![\w$.\x80-\uffff])/g;

export const isDigit = (code: number): boolean => code >= 48 && code <= 57;

/** Non-ASCII placeholders for a number and for the contents of a string. */
const NUMBER = 0xff;
const STRING = 0xfe;
/** A quoted value in a block comment, such as a trace ID. The lowest placeholder. */
const TAG = 0xfd;
const ASTERISK = 0x2a;
const QUOTE = 0x27;
const BACKSLASH = 0x5c;

/** Matches only comments without nesting. */
const blockComment = /\/\*(?:(?!\/\*|\*\/)[\s\S])*\*\//;
const tokens = new RegExp(`("[^"]*"|'[^']*'|${blockComment.source}|${integers.source})`);
const commentTokens = new RegExp(`'[^']*'|${integers.source}`, "g");
/**
 * After any other comment or a dollar sign a quote may not start a string; after a letter it starts one with
 * different rules.
 */
const hidesStrings = /--|\/\*|\$|[\w&]$/;

/**
 * `isSame` tests whether another query normalizes identically. Significant constants stay in the
 * pattern. Undefined if non-ASCII characters remain, since their bytes depend on the encoding.
 */
export function bytePatternOf(
  text: string,
  isSame: (other: string) => boolean,
): Uint8Array | undefined {
  // Tokens have the odd indexes.
  const parts = text.split(tokens);
  const isPlain = (part: string, at: number) =>
    at % 2 === 1 || !hidesStrings.test(parts[at + 1]?.[0] === "'" ? part : `${part} `);
  const substitute = (number: string | undefined, string?: string, tag?: string) =>
    parts
      .map((part, at) => {
        if (at % 2 === 0 || part[0] === '"') return part;
        if (part[0] === "/") return substituteInComment(part, number, tag);
        if (part[0] !== "'") return number ?? part;
        return string === undefined ? part : `'${string}'`;
      })
      .join("");
  const hasNumbers =
    isSame(substitute("8", undefined)) && isSame(substitute("902345671", undefined));
  const isLexed = parts.every(isPlain);
  const hasTags =
    isLexed &&
    isSame(substitute(undefined, undefined, "one")) &&
    isSame(substitute(undefined, undefined, "other"));
  const hasStrings =
    isLexed && isSame(substitute(undefined, "one")) && isSame(substitute(undefined, "other"));
  const fixedText = substitute(hasNumbers ? "" : undefined, hasStrings ? "" : undefined);
  if (/\P{ASCII}/u.test(fixedText) || text.includes("\0")) return undefined;
  const [number, string, tag] = [NUMBER, STRING, TAG].map((byte) => String.fromCharCode(byte));
  const pattern = substitute(
    hasNumbers ? number : undefined,
    hasStrings ? string : undefined,
    hasTags ? tag : undefined,
  );
  return Uint8Array.from(pattern, (character) => character.charCodeAt(0));
}

const substituteInComment = (comment: string, number?: string, tag?: string): string =>
  comment.replace(commentTokens, (token) => {
    if (token[0] !== "'") return number ?? token;
    return tag === undefined || token.includes("*") ? token : `'${tag}'`;
  });

/**
 * Length of the common prefix of the bytes at `from` and the pattern, up to its first placeholder.
 */
export function fixedLength(pattern: Uint8Array, bytes: Uint8Array, from: number): number {
  const end = pattern.findIndex(
    (byte, index) => isPlaceholder(byte) || byte !== bytes[from + index],
  );
  return end < 0 ? pattern.length : end;
}

/** Whether the bytes in [from, to) match the pattern starting at `patternFrom`. */
export function matchesBytes(
  pattern: Uint8Array,
  bytes: Uint8Array,
  from: number,
  to: number,
  patternFrom = 0,
): boolean {
  let at = from;
  for (let index = patternFrom; index < pattern.length; index++) {
    const expected = pattern[index] as number;
    if (expected < TAG) {
      if (bytes[at++] !== expected) return false;
      continue;
    }
    const end = endOfConstant(expected, bytes, at, to);
    if (end < 0 || (expected === STRING && mayBeTimeWord(bytes, at, end))) return false;
    at = end;
  }
  return at === to;
}

export const isPlaceholder = (byte: number): boolean => byte >= TAG;

/** Where the constant for this placeholder ends; negative when there is none. */
export function endOfConstant(
  placeholder: number,
  bytes: Uint8Array,
  from: number,
  to: number,
): number {
  if (placeholder === NUMBER) return endOfNumber(bytes, from);
  return placeholder === STRING ? endOfString(bytes, from, to) : endOfTag(bytes, from, to);
}

/** Without an asterisk, the value can neither end its comment nor start another. */
function endOfTag(bytes: Uint8Array, from: number, to: number): number {
  let at = from;
  while (at < to && bytes[at] !== QUOTE && bytes[at] !== ASTERISK && bytes[at] !== 0) at++;
  return at;
}

/** Negative when no integer begins here that fits int4. */
function endOfNumber(bytes: Uint8Array, from: number): number {
  let at = from;
  while (isDigit(bytes[at] as number)) at++;
  return at === from || at - from > DIGITS_MAX ? -1 : at;
}

function endOfString(bytes: Uint8Array, from: number, to: number): number {
  let at = from;
  while (at < to && !endsString(bytes[at] as number)) at++;
  return at;
}

/** Only the quote continues a pattern. A zero would end the text for the server. */
const endsString = (byte: number): boolean => byte === QUOTE || byte === BACKSLASH || byte === 0;
