/**
 * Finds the literals of a Query or Parse message. Every request is scanned, so this works on bytes and
 * allocates nothing. It assumes standard_conforming_strings, and UTF-8 or ASCII.
 */

/** The offset of the SQL in a Query message. */
export const TEXT_START = 5;
const TEXT_BYTES_MAX = 32 * 1024;
const LITERALS_MAX = 200;

export const QUOTE = 0x27;
export const MINUS = 0x2d;
const DOUBLE_QUOTE = 0x22;
const DOLLAR = 0x24;
const AMPERSAND = 0x26;
const OPEN_PARENTHESIS = 0x28;
const STAR = 0x2a;
const PLUS = 0x2b;
const DOT = 0x2e;
const SLASH = 0x2f;
const SEMICOLON = 0x3b;
const LOWER_E = 0x65;
const LOWER_U = 0x75;
const LOWER_CASE_BIT = 0x20;

const byteSet = (pattern: RegExp): Uint8Array =>
  Uint8Array.from({ length: 256 }, (_, byte) => Number(pattern.test(String.fromCharCode(byte))));

const spaces = byteSet(/[ \t\n\r\f]/);
const wordBytes = byteSet(/[\w$\x80-\xff]/);
const specialBytes = byteSet(/[\0\d'"$;/-]/);
const lineEnds = byteSet(/[\0\n\r]/);
const stringPrefixes = byteSet(/[benx]/i);
const comparisons = byteSet(/[<=>]/);
const operatorBytes = byteSet(/[-+*/<=>~!@#%^&|`?]/);
const beforeSign = byteSet(/[ \t\n\r\f(,[]/);
/** A cast, or a comment that may precede one. */
const castStarts = byteSet(/[:/-]/);

const byteAt = (bytes: Uint8Array, at: number): number => bytes[at] as number;
const isIn = (set: Uint8Array, bytes: Uint8Array, at: number): boolean =>
  set[byteAt(bytes, at)] === 1;
export const isDigit = (byte: number): boolean => byte >= 0x30 && byte <= 0x39;
export const isWordByte = (byte: number): boolean => wordBytes[byte] === 1;

/** A step of FNV-1a. */
const mix = (hash: number, byte: number): number => Math.imul(hash ^ byte, 0x0100_0193);

export function hashBytes(hash: number, bytes: Uint8Array, start: number, end: number): number {
  let result = hash;
  for (let at = start; at < end; at++) result = mix(result, byteAt(bytes, at));
  return result;
}

/** Holds the result of the last successful `scan`. Offsets are relative to the message. */
export class LiteralScanner {
  /** A hash of the text without the values of its literals. */
  shape = 0;
  count = 0;
  /** The highest parameter number, or 0. */
  parameters = 0;
  readonly #bounds = new Int32Array(2 * LITERALS_MAX);

  /** The offset of a literal's opening quote, sign or first digit. */
  start(index: number): number {
    return this.#bounds[2 * index] as number;
  }

  end(index: number): number {
    return this.#bounds[2 * index + 1] as number;
  }

  /** Returns undefined on success. */
  scan(query: Uint8Array): "unsupported" | "too_long" | undefined {
    // All loops rely on the terminating zero byte.
    const end = query.length - 1;
    if (end < TEXT_START || query[end] !== 0 || !startsWithQueryKeyword(query)) {
      return "unsupported";
    }
    if (end - TEXT_START > TEXT_BYTES_MAX) return "too_long";

    let hash = 1;
    let count = 0;
    let parameters = 0;
    let at = TEXT_START;
    for (;;) {
      let byte = byteAt(query, at);
      while (specialBytes[byte] === 0) {
        hash = mix(hash, byte);
        byte = byteAt(query, ++at);
      }
      if (byte === DOUBLE_QUOTE) {
        // ORMs quote every name, so this is the second hot loop.
        do {
          hash = mix(hash, byte);
          byte = byteAt(query, ++at);
        } while (byte !== DOUBLE_QUOTE && byte !== 0);
        if (byte === 0) return "unsupported";
        hash = mix(hash, byte);
        at++;
        continue;
      }
      if (at === end) break;

      const start = literalStart(query, at);
      if (start === NONE) {
        const next = skipSpecial(query, at);
        if (next === NONE) return "unsupported";
        if (byte === DOLLAR) parameters = Math.max(parameters, integerAt(query, at + 1, next));
        hash = hashBytes(hash, query, at, next);
        at = next;
        continue;
      }
      at = byte === QUOTE ? stringEnd(query, start) : numberEnd(query, start);
      if (at === NONE) return "unsupported";
      if (count === LITERALS_MAX) return "too_long";
      this.#bounds[2 * count] = start;
      this.#bounds[2 * count + 1] = at;
      count++;
      hash = mix(hash, byte === QUOTE ? 0x100 : 0x101);
    }
    this.shape = hash;
    this.count = count;
    this.parameters = parameters;
    return undefined;
  }
}

const NONE = -1;
const queryKeywords = ["select", "insert", "update", "delete", "with"];

function startsWithQueryKeyword(query: Uint8Array): boolean {
  let at = skipBlanks(query, TEXT_START);
  while (query[at] === OPEN_PARENTHESIS) at = skipBlanks(query, at + 1);
  for (const keyword of queryKeywords) {
    let length = 0;
    while ((byteAt(query, at + length) | LOWER_CASE_BIT) === keyword.charCodeAt(length)) length++;
    if (length === keyword.length) return !isIn(wordBytes, query, at + length);
  }
  return false;
}

/** The start of the literal that has a special byte at this offset, or NONE. */
function literalStart(query: Uint8Array, at: number): number {
  const byte = byteAt(query, at);
  if (byte === QUOTE) return at;
  if (byte === MINUS) return isSign(query, at) ? at : NONE;
  if (!isDigit(byte) || isIn(wordBytes, query, at - 1)) return NONE;
  return query[at - 1] === DOT ? at - 1 : at;
}

/**
 * Whether a minus is part of a number, which matters for its type: -2147483648 is an int4. The
 * subtraction `a -1` also passes, but `a $1` is a syntax error and cannot have another meaning.
 */
function isSign(query: Uint8Array, at: number): boolean {
  if (!isDigit(byteAt(query, at + 1))) return false;
  let before = at - 1;
  while (isIn(comparisons, query, before)) before--;
  // `=-` is two operators, but `!=-` is one.
  const isSeparate =
    before === at - 1 ? isIn(beforeSign, query, before) : !isIn(operatorBytes, query, before);
  if (!isSeparate) return false;
  // A cast has higher precedence than the sign.
  let after = numberEnd(query, at);
  if (after === NONE) return false;
  while (isIn(spaces, query, after)) after++;
  return !isIn(castStarts, query, after);
}

/** Skips a special byte that starts no literal, or its comment. NONE if it is unsupported. */
function skipSpecial(query: Uint8Array, at: number): number {
  switch (query[at]) {
    case 0:
      return NONE;
    case DOLLAR:
      return isIn(wordBytes, query, at - 1) ? at + 1 : parameterEnd(query, at);
    case SEMICOLON:
      return skipBlanks(query, at + 1) === query.length - 1 ? query.length - 1 : NONE;
    default:
      return startsComment(query, at) ? commentEnd(query, at) : at + 1;
  }
}

const startsComment = (query: Uint8Array, at: number): boolean =>
  query[at] === MINUS ? query[at + 1] === MINUS : query[at] === SLASH && query[at + 1] === STAR;

/** NONE if a block comment is not terminated. */
function commentEnd(query: Uint8Array, start: number): number {
  let at = start + 2;
  if (query[start] === MINUS) {
    while (!isIn(lineEnds, query, at)) at++;
    return at;
  }
  for (let depth = 1; depth > 0; at++) {
    if (query[at] === 0) return NONE;
    const opens = query[at] === SLASH && query[at + 1] === STAR;
    if (opens || (query[at] === STAR && query[at + 1] === SLASH)) {
      depth += opens ? 1 : -1;
      at++;
    }
  }
  return at;
}

/** Skips white space and complete comments. */
function skipBlanks(query: Uint8Array, start: number): number {
  let at = start;
  for (;;) {
    while (isIn(spaces, query, at)) at++;
    const next = startsComment(query, at) ? commentEnd(query, at) : NONE;
    if (next === NONE) return at;
    at = next;
  }
}

/** NONE if the string has a prefix, is continued, or is not terminated. */
function stringEnd(query: Uint8Array, start: number): number {
  if (hasPrefix(query, start)) return NONE;
  let at = start + 1;
  for (; query[at] !== QUOTE || query[++at] === QUOTE; at++) {
    if (query[at] === 0) return NONE;
  }
  return query[skipBlanks(query, at)] === QUOTE ? NONE : at;
}

function hasPrefix(query: Uint8Array, quote: number): boolean {
  if (query[quote - 1] === AMPERSAND)
    return (byteAt(query, quote - 2) | LOWER_CASE_BIT) === LOWER_U;
  return isIn(stringPrefixes, query, quote - 1) && !isIn(wordBytes, query, quote - 2);
}

/** NONE for forms such as 0x1F, 1_000 and 1a, whose meaning depends on the server version. */
function numberEnd(query: Uint8Array, start: number): number {
  let at = skipDigits(query, query[start] === MINUS ? start + 1 : start);
  if (query[at] === DOT) at = skipDigits(query, at + 1);
  if ((byteAt(query, at) | LOWER_CASE_BIT) === LOWER_E) {
    const digits = query[at + 1] === PLUS || query[at + 1] === MINUS ? at + 2 : at + 1;
    if (isDigit(byteAt(query, digits))) at = skipDigits(query, digits);
  }
  return isIn(wordBytes, query, at) || query[at] === DOT ? NONE : at;
}

/** NONE for a dollar quote. */
function parameterEnd(query: Uint8Array, start: number): number {
  const end = skipDigits(query, start + 1);
  return end === start + 1 || isIn(wordBytes, query, end) ? NONE : end;
}

function integerAt(query: Uint8Array, start: number, end: number): number {
  let value = 0;
  for (let at = start; at < end; at++) value = 10 * value + byteAt(query, at) - 0x30;
  return value;
}

function skipDigits(query: Uint8Array, start: number): number {
  let at = start;
  while (isDigit(byteAt(query, at))) at++;
  return at;
}
