/**
 * Query bytes with placeholders for integers and simple strings, to match messages without
 * decoding. Time-dependent literals such as 'now' never match a placeholder.
 */
import { DIGITS_MAX, integers, isDigit } from "./text_pattern.ts";
import { mayBeTimeWord } from "./time_expressions.ts";

/** Non-ASCII placeholders for a number and for the contents of a string. */
const NUMBER = 0xff;
const STRING = 0xfe;
const QUOTE = 0x27;
const BACKSLASH = 0x5c;

const tokens = new RegExp(`("[^"]*"|'[^']*'|${integers.source})`);
/**
 * After a comment or dollar sign a quote may not start a string; after a letter it starts one with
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
  const substitute = (number: string | undefined, string: string | undefined) =>
    parts
      .map((part, at) => {
        if (at % 2 === 0 || part[0] === '"') return part;
        if (part[0] !== "'") return number ?? part;
        return string === undefined ? part : `'${string}'`;
      })
      .join("");
  const hasNumbers =
    isSame(substitute("8", undefined)) && isSame(substitute("902345671", undefined));
  const hasStrings =
    parts.every(isPlain) &&
    isSame(substitute(undefined, "one")) &&
    isSame(substitute(undefined, "other"));
  const fixedText = substitute(hasNumbers ? "" : undefined, hasStrings ? "" : undefined);
  if (/\P{ASCII}/u.test(fixedText) || text.includes("\0")) return undefined;
  const [number, string] = [NUMBER, STRING].map((byte) => String.fromCharCode(byte));
  const pattern = substitute(hasNumbers ? number : undefined, hasStrings ? string : undefined);
  return Uint8Array.from(pattern, (character) => character.charCodeAt(0));
}

/**
 * Length of the common prefix of the bytes at `from` and the pattern, up to its first placeholder.
 */
export function fixedLength(pattern: Uint8Array, bytes: Uint8Array, from: number): number {
  const end = pattern.findIndex((byte, index) => byte >= STRING || byte !== bytes[from + index]);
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
    if (expected < STRING) {
      if (bytes[at++] !== expected) return false;
      continue;
    }
    const end = endOfConstant(expected, bytes, at, to);
    if (end < 0 || (expected === STRING && mayBeTimeWord(bytes, at, end))) return false;
    at = end;
  }
  return at === to;
}

export const isPlaceholder = (byte: number): boolean => byte >= STRING;

/** Where the constant for this placeholder ends; negative when there is none. */
export function endOfConstant(
  placeholder: number,
  bytes: Uint8Array,
  from: number,
  to: number,
): number {
  return placeholder === STRING ? endOfString(bytes, from, to) : endOfNumber(bytes, from);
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
