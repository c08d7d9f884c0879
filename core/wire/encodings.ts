/**
 * Non-UTF-8 text is escaped (text.ts), not converted. All bytes of non-ASCII characters are
 * escaped, including those that happen to be valid UTF-8 and trail bytes in the ASCII range. A
 * marker before each run records the encoding, so that stored names stay unambiguous.
 */
import { decodeFrom, encodeTo } from "./charsets.ts";
import { decodeText, encodeText, escapedByte, mayBeSecondByte } from "./text.ts";

export const UTF8 = "UTF8";
export const SQL_ASCII = "SQL_ASCII";

/** The mark of an encoding is the lone surrogate U+DC00 plus its index here. */
const encodings: readonly string[] = [
  ...[SQL_ASCII, "MULE_INTERNAL", "KOI8R", "KOI8U", "BIG5", "GBK", "GB18030", "JOHAB", "UHC"],
  ...["SJIS", "SHIFT_JIS_2004", "EUC_CN", "EUC_JP", "EUC_JIS_2004", "EUC_KR", "EUC_TW"],
  ...[1, 2, 3, 4, 5, 6, 7, 8, 9, 10].map((number) => `LATIN${number}`),
  ...[5, 6, 7, 8].map((number) => `ISO_8859_${number}`),
  ...[866, 874, 1250, 1251, 1252, 1253, 1254, 1255, 1256, 1257, 1258].map((page) => `WIN${page}`),
];
const FIRST_MARK = 0xdc00;
const marks = /[\udc00-\udc3f]/gu;
const escapedRuns = /[\udc40-\udcff]+/gu;

export const isAscii = (text: string): boolean => !/[\x80-\uffff]/.test(text);

const isHigh = (byte: number): boolean => byte >= 0x80;
/** The bytes from A1 to DF are katakana of one byte. */
const beginsSjisPair = (byte: number): boolean => isHigh(byte) && (byte < 0xa1 || byte > 0xdf);

/**
 * Keyed by the encoding name that the server reports. A four-byte GB18030 character counts as two
 * pairs.
 */
const firstBytes: ReadonlyMap<string, (byte: number) => boolean> = new Map([
  ["SJIS", beginsSjisPair],
  ["SHIFT_JIS_2004", beginsSjisPair],
  ["BIG5", isHigh],
  ["GBK", isHigh],
  ["GB18030", isHigh],
  ["UHC", isHigh],
]);

/** `text` is the result of `decodeText`, and encodes to the same bytes afterwards. With SQL_ASCII it is usually UTF-8. */
export function escapeFor(text: string, encoding: string): string {
  if (encoding === UTF8 || isAscii(text)) return text;
  const index = encodings.indexOf(encoding);
  const mark = index < 0 ? undefined : FIRST_MARK + index;
  if (encoding !== SQL_ASCII) return withAllEscaped(text, encoding, mark);
  return text.replace(escapedRuns, `${String.fromCharCode(FIRST_MARK + index)}$&`);
}

function withAllEscaped(text: string, encoding: string, mark: number | undefined): string {
  const beginsPair = firstBytes.get(encoding);
  const bytes = encodeText(text);
  // At most every other byte begins a run.
  const units = new Uint16Array(bytes.length + Math.ceil(bytes.length / 2));
  let length = 0;
  for (let at = 0, isSecond = false, wasEscaped = false; at < bytes.length; at++) {
    const byte = bytes[at] as number;
    const isEscaped: boolean = isHigh(byte) || (isSecond && mayBeSecondByte(byte));
    if (isEscaped && !wasEscaped && mark !== undefined) units[length++] = mark;
    units[length++] = isEscaped ? escapedByte(byte) : byte;
    wasEscaped = isEscaped;
    isSecond = !isSecond && beginsPair?.(byte) === true;
  }
  return Buffer.from(units.buffer, 0, 2 * length).toString("utf16le");
}

/** Undoes `escapeFor`. */
export const asDecoded = (text: string): string =>
  text.isWellFormed() ? text : decodeText(encodeText(text));

/** Undefined when the name has escaped bytes but no mark. */
export const encodingOf = (name: string): string | undefined =>
  name.isWellFormed() ? UTF8 : encodings[name.charCodeAt(name.search(marks)) - FIRST_MARK];

/** A four-byte GB18030 character contains ASCII digits. */
const markedRuns = /[\udc00-\udc3f][\udc00-\udcff\d]*/gu;

/** For a log or another client. Bytes in an unknown encoding become U+FFFD unless they are UTF-8. */
export const forDisplay = (text: string): string =>
  text.isWellFormed() ? text : asDecoded(text.replace(markedRuns, decodeRun)).toWellFormed();

function decodeRun(run: string): string {
  const encoding = encodingOf(run) ?? SQL_ASCII;
  // LATIN1 accepts any bytes, so applications often store UTF-8 in it.
  if (encoding === "LATIN1" && asDecoded(run).isWellFormed()) return run;
  return decodeFrom(encodeText(run), encoding) ?? run;
}

/** Converts the result of `forDisplay` for a client, in the form of `escapeFor`. Escaped text is unchanged. */
export function forClient(text: string, encoding: string): string {
  const bytes = isAscii(text) || !text.isWellFormed() ? undefined : encodeTo(text, encoding);
  return bytes === undefined ? text : escapeFor(decodeText(bytes), encoding);
}

/** For positions in errors. Each escaped byte counts as a character. */
export const characterCount = (text: string): number => [...text.replace(marks, "")].length;

/**
 * Compares the length before `escapeFor`, which expands a code unit to at most three bytes and a
 * marker.
 */
export const isLongerThan = (text: string, length: number): boolean =>
  text.length > length && (text.length > 4 * length || asDecoded(text).length > length);
