/** Converts a Query message to the extended protocol, with parameters for some of its literals. */

import { isDigit, isWordByte, type LiteralScanner, MINUS, QUOTE, TEXT_START } from "./literals.ts";

/** Both are views that the next conversion overwrites. */
export type Parameterized = {
  /** A complete Parse message for the unnamed statement. */
  readonly parse: Uint8Array;
  /** A Bind body from the count of parameter formats to its end. All formats are text. */
  readonly values: Uint8Array;
};

const typeOid = { unspecified: 0, int8: 20, int4: 23, numeric: 1700 } as const;
const PARSE = 0x50;
const SPACE = 0x20;
const DOLLAR = 0x24;
const ZERO = 0x30;
/** The most that a literal adds: " $200 ", a type OID and a value's length. */
const PARAMETER_BYTES_MAX = 14;
const FIXED_BYTES_MAX = 16;

export class Parameterizer {
  #bytes = new Uint8Array(0);
  #view = new DataView(this.#bytes.buffer);

  /** `replaced` has the ascending indexes of the literals that become parameters. */
  convert(query: Uint8Array, literals: LiteralScanner, replaced: readonly number[]): Parameterized {
    const size = query.length + PARAMETER_BYTES_MAX * replaced.length + FIXED_BYTES_MAX;
    if (size > this.#bytes.length) {
      this.#bytes = new Uint8Array(2 * size);
      this.#view = new DataView(this.#bytes.buffer);
    }
    const parseEnd = this.#writeParse(query, literals, replaced);
    const valuesEnd = this.#writeValues(parseEnd, query, literals, replaced);
    const { buffer } = this.#view;
    return {
      parse: new Uint8Array(buffer, 0, parseEnd),
      values: new Uint8Array(buffer, parseEnd, valuesEnd - parseEnd),
    };
  }

  #writeParse(query: Uint8Array, literals: LiteralScanner, replaced: readonly number[]): number {
    const bytes = this.#bytes;
    const view = this.#view;
    bytes[0] = PARSE;
    bytes[TEXT_START] = 0;
    let at = TEXT_START + 1;
    let from = TEXT_START;
    let number = 0;
    for (const index of replaced) {
      const start = literals.start(index);
      while (from < start) bytes[at++] = query[from++] as number;
      // Without spaces, AND'a'OR would become the name AND$1OR.
      if (isWordByte(bytes[at - 1] as number)) bytes[at++] = SPACE;
      bytes[at++] = DOLLAR;
      if (++number >= 100) bytes[at++] = ZERO + Math.floor(number / 100);
      if (number >= 10) bytes[at++] = ZERO + (Math.floor(number / 10) % 10);
      bytes[at++] = ZERO + (number % 10);
      from = literals.end(index);
      if (isWordByte(query[from] as number)) bytes[at++] = SPACE;
    }
    while (from < query.length) bytes[at++] = query[from++] as number;

    view.setUint16(at, replaced.length);
    at += 2;
    for (const index of replaced) {
      view.setUint32(at, typeOf(query, literals.start(index), literals.end(index)));
      at += 4;
    }
    view.setUint32(1, at - 1);
    return at;
  }

  #writeValues(
    offset: number,
    query: Uint8Array,
    literals: LiteralScanner,
    replaced: readonly number[],
  ): number {
    const bytes = this.#bytes;
    const view = this.#view;
    view.setUint16(offset, 0);
    view.setUint16(offset + 2, replaced.length);
    let at = offset + 4;
    for (const index of replaced) {
      const quotes = query[literals.start(index)] === QUOTE ? 1 : 0;
      const end = literals.end(index) - quotes;
      const lengthAt = at;
      at += 4;
      for (let from = literals.start(index) + quotes; from < end; from++) {
        if (query[from] === QUOTE) from++;
        bytes[at++] = query[from] as number;
      }
      view.setUint32(lengthAt, at - lengthAt - 4);
    }
    view.setUint16(at, 0);
    return at + 2;
  }
}

/** The type that PostgreSQL gives the literal. */
function typeOf(query: Uint8Array, start: number, end: number): number {
  if (query[start] === QUOTE) return typeOid.unspecified;
  const isNegative = query[start] === MINUS;
  let first = isNegative ? start + 1 : start;
  for (let at = first; at < end; at++) if (!isDigit(query[at] as number)) return typeOid.numeric;
  while (first < end && query[first] === ZERO) first++;
  if (isAtMost(query, first, end, isNegative ? "2147483648" : "2147483647")) return typeOid.int4;
  const limit = isNegative ? "9223372036854775808" : "9223372036854775807";
  return isAtMost(query, first, end, limit) ? typeOid.int8 : typeOid.numeric;
}

/** Compares digits without leading zeros. */
function isAtMost(query: Uint8Array, start: number, end: number, limit: string): boolean {
  let difference = end - start - limit.length;
  for (let i = 0; difference === 0 && i < limit.length; i++) {
    difference = (query[start + i] as number) - limit.charCodeAt(i);
  }
  return difference <= 0;
}
