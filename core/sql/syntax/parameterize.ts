/** Converts a request to a Parse and Bind with parameters for some of its literals. */

import { isDigit, isWordByte, type LiteralScanner, MINUS, QUOTE, TEXT_START } from "./literals.ts";

/** A statement as the client has sent it. */
export type Request = {
  /** Its SQL starts at `TEXT_START`, and ends with a zero byte, as in a Query. */
  readonly text: Uint8Array;
  /** The declared type OIDs, without their count. */
  readonly types: Uint8Array;
  /** A Bind body from the count of parameter formats to its end. */
  readonly values: Uint8Array;
};

/** Both are views that the next conversion overwrites. */
export type Parameterized = {
  /** A complete Parse message for the unnamed statement. */
  readonly parse: Uint8Array;
  /** Like `Request.values`. The new parameters follow the client's, in text format. */
  readonly values: Uint8Array;
};

const typeOid = { unspecified: 0, int8: 20, int4: 23, numeric: 1700 } as const;
const PARSE = 0x50;
const SPACE = 0x20;
const DOLLAR = 0x24;
const ZERO = 0x30;
/** Of the client. With those for literals, numbers have at most three digits. */
const PARAMETERS_MAX = 700;
/** The most that a parameter adds: " $900 ", a type OID, a format and a value's length. */
const PARAMETER_BYTES_MAX = 16;
const FIXED_BYTES_MAX = 16;

const noBytes = new Uint8Array(0);
const noValues = new Uint8Array(6);

export const requestOfQuery = (text: Uint8Array): Request => ({
  text,
  types: noBytes,
  values: noValues,
});

const uint16 = (bytes: Uint8Array, at: number): number =>
  (bytes[at] ?? 0) * 256 + (bytes[at + 1] ?? 0);

/** The offset after the last of `count` values. Undefined if the Bind is not valid for them. */
function endOfValues(values: Uint8Array, count: number): number | undefined {
  const formats = uint16(values, 0);
  let at = 2 + 2 * formats + 2;
  if (uint16(values, at - 2) !== count || (formats > 1 && formats !== count)) return undefined;
  for (let left = count; left > 0; left--) {
    const length = (uint16(values, at) << 16) | uint16(values, at + 2);
    at += 4 + Math.max(0, length);
  }
  return at + 2 <= values.length ? at : undefined;
}

export class Parameterizer {
  #bytes = new Uint8Array(0);
  #view = new DataView(this.#bytes.buffer);

  /**
   * `replaced` has the ascending indexes of the literals that become parameters. Undefined unless the
   * request has one value for each of its own parameters, and at most one type.
   */
  convert(
    request: Request,
    literals: LiteralScanner,
    replaced: readonly number[],
  ): Parameterized | undefined {
    const { text, types, values } = request;
    const { parameters } = literals;
    const valuesEnd = parameters > PARAMETERS_MAX ? undefined : endOfValues(values, parameters);
    if (valuesEnd === undefined || types.length > 4 * parameters) return undefined;
    const added = PARAMETER_BYTES_MAX * (parameters + replaced.length) + FIXED_BYTES_MAX;
    const size = text.length + values.length + added;
    if (size > this.#bytes.length) {
      this.#bytes = new Uint8Array(2 * size);
      this.#view = new DataView(this.#bytes.buffer);
    }
    const parseEnd = this.#writeParse(request, literals, replaced);
    const ownAt = this.#writeFormats(parseEnd, values, parameters, replaced.length);
    const literalsAt = this.#copy(values, 2 + 2 * uint16(values, 0) + 2, valuesEnd, ownAt);
    const resultsAt = this.#writeLiterals(literalsAt, text, literals, replaced);
    const end = this.#copy(values, valuesEnd, values.length, resultsAt);
    const { buffer } = this.#view;
    return {
      parse: new Uint8Array(buffer, 0, parseEnd),
      values: new Uint8Array(buffer, parseEnd, end - parseEnd),
    };
  }

  /** Returns the offset after the copy. */
  #copy(source: Uint8Array, from: number, to: number, offset: number): number {
    const bytes = this.#bytes;
    // A view costs as much as a short loop.
    if (to - from > 64) bytes.set(source.subarray(from, to), offset);
    else for (let at = from; at < to; at++) bytes[offset + at - from] = source[at] as number;
    return offset + to - from;
  }

  #writeParse(
    { text, types }: Request,
    literals: LiteralScanner,
    replaced: readonly number[],
  ): number {
    const bytes = this.#bytes;
    const view = this.#view;
    bytes[0] = PARSE;
    bytes[TEXT_START] = 0;
    let at = TEXT_START + 1;
    let from = TEXT_START;
    let number = literals.parameters;
    for (const index of replaced) {
      at = this.#copy(text, from, literals.start(index), at);
      // Without spaces, AND'a'OR would become the name AND$1OR.
      if (isWordByte(bytes[at - 1] as number)) bytes[at++] = SPACE;
      bytes[at++] = DOLLAR;
      if (++number >= 100) bytes[at++] = ZERO + Math.floor(number / 100);
      if (number >= 10) bytes[at++] = ZERO + (Math.floor(number / 10) % 10);
      bytes[at++] = ZERO + (number % 10);
      from = literals.end(index);
      if (isWordByte(text[from] as number)) bytes[at++] = SPACE;
    }
    at = this.#copy(text, from, text.length, at);

    view.setUint16(at, number);
    const ownEnd = at + 2 + 4 * literals.parameters;
    bytes.fill(typeOid.unspecified, this.#copy(types, 0, types.length, at + 2), ownEnd);
    at = ownEnd;
    for (const index of replaced) {
      view.setUint32(at, typeOf(text, literals.start(index), literals.end(index)));
      at += 4;
    }
    view.setUint32(1, at - 1);
    return at;
  }

  /** Also writes the number of values. */
  #writeFormats(offset: number, values: Uint8Array, own: number, added: number): number {
    const view = this.#view;
    const given = uint16(values, 0);
    const count = given === 0 ? 0 : own + added;
    view.setUint16(offset, count);
    for (let i = 0; i < count; i++)
      view.setUint16(offset + 2 + 2 * i, i < own ? uint16(values, given === 1 ? 2 : 2 + 2 * i) : 0);
    view.setUint16(offset + 2 + 2 * count, own + added);
    return offset + 4 + 2 * count;
  }

  #writeLiterals(
    offset: number,
    text: Uint8Array,
    literals: LiteralScanner,
    replaced: readonly number[],
  ): number {
    const bytes = this.#bytes;
    let at = offset;
    for (const index of replaced) {
      const quotes = text[literals.start(index)] === QUOTE ? 1 : 0;
      const end = literals.end(index) - quotes;
      const lengthAt = at;
      at += 4;
      for (let from = literals.start(index) + quotes; from < end; from++) {
        if (text[from] === QUOTE) from++;
        bytes[at++] = text[from] as number;
      }
      this.#view.setUint32(lengthAt, at - lengthAt - 4);
    }
    return at;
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
