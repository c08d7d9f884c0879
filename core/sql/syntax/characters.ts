/** Character classes of PostgreSQL's lexer, for query normalization. */

export const charKind = { other: 0, space: 1, letter: 2, digit: 3 } as const;
/** Kind of each ASCII character; beyond ASCII all are letters to PostgreSQL. */
const kinds = Uint8Array.from({ length: 128 }, (_, code) => {
  if (code === 32 || (code >= 9 && code <= 13)) return charKind.space;
  if (code >= 48 && code <= 57) return charKind.digit;
  return /[A-Za-z_]/.test(String.fromCharCode(code)) ? charKind.letter : charKind.other;
});
/** Past the end of a text the code is NaN, which is `other`. */
export const kindOf = (code: number): number =>
  code >= 128 ? charKind.letter : (kinds[code] ?? charKind.other);
export const isWord = (code: number): boolean =>
  code === 0x24 || kindOf(code) === charKind.letter || kindOf(code) === charKind.digit;

/** What `#skim` does with each ASCII character; beyond ASCII all are words. */
export const skim = { stop: 0, pass: 1, space: 2, word: 3, peek: 4 } as const;
export const skimActions = Uint8Array.from({ length: 128 }, (_, code) => {
  if (kinds[code] === charKind.space) return skim.space;
  if (kinds[code] === charKind.letter) return skim.word;
  if (kinds[code] === charKind.digit) return skim.stop;
  const sign = String.fromCharCode(code);
  if (".-/(".includes(sign)) return skim.peek;
  return "'\"$;".includes(sign) ? skim.stop : skim.pass;
});
export const wordChars = Uint8Array.from({ length: 128 }, (_, code) => (isWord(code) ? 1 : 0));
const QUOTE = 0x27;

/** Whether the character after a letter makes it a prefix: `'`, or `&` of U&. */
export const isPrefixed = (next: number): boolean => next === QUOTE || next === 0x26;

/** Whether a space, `.`, `-`, `/` or `(` has no special meaning given what follows. */
export function isOrdinaryChar(code: number, sql: string, after: number): boolean {
  const next = sql.charCodeAt(after);
  switch (code) {
    case 0x2e: // .
      return kindOf(next) !== charKind.digit;
    case 0x2d: // -
      return next !== 0x2d;
    case 0x2f: // /
      return next !== 0x2a;
    case 0x28: // ( before a name, `*` or `)` begins no list of constants
      if (next === 0x2a || next === 0x29) return true;
      return kindOf(next) === charKind.letter && sql.charCodeAt(after + 1) !== QUOTE;
    default:
      return kindOf(next) !== charKind.space;
  }
}

/** Fewer digits than this always fit int4. */
export const INT_DIGITS_MIN = 10;

/**
 * PostgreSQL's grammar distinguishes int4 from other numbers. Undefined if the class is not
 * obvious.
 */
export function normalizeNumber(digits: string): string | undefined {
  // A number that begins with a point may directly follow a word.
  if (digits.startsWith(".")) return ".5";
  if (/[.eE]/.test(digits)) return "1.5";
  if (digits.length < INT_DIGITS_MIN) return "1";
  if (digits.startsWith("0")) return undefined;
  return Number(digits) <= 2_147_483_647 ? "1" : "1.5";
}
