/**
 * A query with placeholders for integers: `SELECT … WHERE id = _`. Applications repeat statements
 * with different numbers, and pattern matching is much faster than lexing.
 */

/** A number with more digits may not fit int4. */
export const DIGITS_MAX = 9;
/** Integers that are not part of a name, a parameter or another number. */
export const integers = /(?<![\w$.\x80-\uffff])\d{1,9}(?![\w$.\x80-\uffff])/g;

export class TextPattern {
  /** The text before, between and after the numbers. */
  readonly #parts: readonly string[];

  private constructor(parts: readonly string[]) {
    this.#parts = parts;
  }

  /**
   * Undefined if there are no numbers or one is significant, as in a quoted name. `isSame` tests
   * whether another query normalizes identically.
   */
  static of(text: string, isSame: (other: string) => boolean): TextPattern | undefined {
    const parts = text.split(integers);
    if (parts.length < 2) return undefined;
    const areInterchangeable = isSame(parts.join("8")) && isSame(parts.join("902345671"));
    return areInterchangeable ? new TextPattern(parts) : undefined;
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
}

/** Past the end of a text the code is NaN. */
export const isDigit = (code: number): boolean => code >= 48 && code <= 57;

const SLOTS = 128;
/** Misses in a slot before a new pattern evicts the older one. */
const MISSES_PER_REPLACEMENT = 16;

type Entry<V> = { readonly pattern: TextPattern; readonly value: V };

/**
 * Cache for queries that differ only in integers. Each slot has two entries, since negative numbers
 * give a statement a second pattern.
 */
export class PatternCache<V> {
  readonly #newer: (Entry<V> | undefined)[] = new Array(SLOTS).fill(undefined);
  readonly #older: (Entry<V> | undefined)[] = new Array(SLOTS).fill(undefined);
  readonly #misses = new Uint8Array(SLOTS);

  get(text: string): V | undefined {
    const slot = slotOf(text);
    const newer = this.#newer[slot];
    if (newer === undefined || newer.pattern.matches(text)) return newer?.value;
    const older = this.#older[slot];
    return older?.pattern.matches(text) ? older.value : undefined;
  }

  /**
   * Adds a text that `get` did not find. `value` is right for all texts for which `isSame` returns true.
   */
  add(text: string, value: V, isSame: (other: string) => boolean): void {
    const slot = slotOf(text);
    const misses = this.#misses[slot] as number;
    this.#misses[slot] = misses + 1;
    if (misses % MISSES_PER_REPLACEMENT !== 0) return;
    const pattern = TextPattern.of(text, isSame);
    if (pattern === undefined) return;
    this.#older[slot] = this.#newer[slot];
    this.#newer[slot] = { pattern, value };
  }
}

/** Samples a few characters that usually differ between an application's statements. */
function slotOf(text: string): number {
  const hash = text.charCodeAt(8) * 31 + text.charCodeAt(15);
  return (hash * 31 + text.charCodeAt(22)) & (SLOTS - 1); // NaN counts as 0
}
