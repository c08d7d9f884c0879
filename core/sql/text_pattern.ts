/**
 * A text with placeholders for its integers: `SELECT … WHERE id = _`. Programs send the same statement
 * again and again with other numbers, and comparing it with a pattern is much quicker than reading it by
 * PostgreSQL's lexical rules.
 */

/** A number with more digits may not fit int4. */
const DIGITS_MAX = 9;
/** Integers that are not part of a name, a parameter or another number. */
const numbers = /(?<![\w$.\x80-\uffff])\d{1,9}(?![\w$.\x80-\uffff])/g;

export class TextPattern {
  /** The text before, between and after the numbers. */
  readonly #parts: readonly string[];

  private constructor(parts: readonly string[]) {
    this.#parts = parts;
  }

  /**
   * Undefined when the text has no numbers, or when one of them matters, as in a quoted name. `isSame`
   * returns whether another text has the same shape as this one.
   */
  static of(text: string, isSame: (other: string) => boolean): TextPattern | undefined {
    const parts = text.split(numbers);
    if (parts.length < 2) return undefined;
    const doNotMatter = isSame(parts.join("8")) && isSame(parts.join("902345671"));
    return doNotMatter ? new TextPattern(parts) : undefined;
  }

  /** The pattern that only this text matches. */
  static only(text: string): TextPattern {
    return new TextPattern([text]);
  }

  matches(text: string): boolean {
    const parts = this.#parts;
    const first = parts[0] as string;
    if (!text.startsWith(first)) return false;
    let at = first.length;
    for (let index = 1; index < parts.length; index++) {
      const from = at;
      while (isDigit(text.charCodeAt(at))) at++;
      if (at === from || at - from > DIGITS_MAX) return false;
      const part = parts[index] as string;
      if (!text.startsWith(part, at)) return false;
      at += part.length;
    }
    return at === text.length;
  }

  /**
   * The text as bytes, with `NUMBER` for each number. Undefined when it has other characters than those of
   * ASCII, which have several encodings.
   */
  get bytes(): Uint8Array | undefined {
    this.#bytes ??= this.#encode();
    return this.#bytes;
  }
  #bytes: Uint8Array | undefined;

  #encode(): Uint8Array | undefined {
    const text = this.#parts.join("\0");
    const bytes = encoder.encode(text);
    if (bytes.length > text.length) return undefined;
    for (let at = bytes.indexOf(0); at >= 0; at = bytes.indexOf(0, at + 1)) bytes[at] = NUMBER;
    return bytes;
  }
}

const encoder = new TextEncoder();
/** Stands for a number in the bytes of a pattern. */
const NUMBER = 0xff;

/** Whether the text in `bytes` that begins at `from` and ends at `to` has this pattern. */
export function matchesBytes(
  pattern: Uint8Array,
  bytes: Uint8Array,
  from: number,
  to: number,
): boolean {
  let at = from;
  for (let index = 0; index < pattern.length; index++) {
    const expected = pattern[index] as number;
    if (expected !== NUMBER) {
      if (bytes[at++] !== expected) return false;
      continue;
    }
    const digitsAt = at;
    while (isDigit(bytes[at] as number)) at++;
    if (at === digitsAt || at - digitsAt > DIGITS_MAX) return false;
  }
  return at === to;
}

/** Past the end of a text the code is NaN. */
export const isDigit = (code: number): boolean => code >= 48 && code <= 57;

const SLOTS = 128;
/** A new pattern replaces the older one in its slot after this number of texts without a match there. */
const PATIENCE = 16;

type Known<V> = { readonly pattern: TextPattern; readonly value: V };

/**
 * A cache for texts that differ only in integers. It keeps the patterns that were used last, two in each
 * slot: a program that sends negative numbers too has two patterns for a statement.
 */
export class PatternMemory<V> {
  readonly #newer: (Known<V> | undefined)[] = new Array(SLOTS).fill(undefined);
  readonly #older: (Known<V> | undefined)[] = new Array(SLOTS).fill(undefined);
  readonly #misses = new Uint8Array(SLOTS);

  get(text: string): V | undefined {
    return this.#find(text)?.value;
  }

  /** The pattern by which `get` finds this text. */
  patternOf(text: string): TextPattern | undefined {
    return this.#find(text)?.pattern;
  }

  #find(text: string): Known<V> | undefined {
    const slot = slotOf(text);
    const newer = this.#newer[slot];
    if (newer === undefined || newer.pattern.matches(text)) return newer;
    const older = this.#older[slot];
    return older?.pattern.matches(text) ? older : undefined;
  }

  /**
   * Adds a text that `get` did not find. `value` is right for all texts for which `isSame` returns true.
   */
  learn(text: string, value: V, isSame: (other: string) => boolean): void {
    const slot = slotOf(text);
    const misses = this.#misses[slot] as number;
    this.#misses[slot] = misses + 1;
    if (misses % PATIENCE !== 0) return;
    const pattern = TextPattern.of(text, isSame);
    if (pattern === undefined) return;
    this.#older[slot] = this.#newer[slot];
    this.#newer[slot] = { pattern, value };
  }
}

/** Depends on a few characters, in which two statements of a program usually differ. */
function slotOf(text: string): number {
  const letters = text.charCodeAt(8) * 31 + text.charCodeAt(15);
  return (letters * 31 + text.charCodeAt(22)) & (SLOTS - 1); // NaN counts as 0
}
