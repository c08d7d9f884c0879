/**
 * pgpool does not convert a text in another encoding than UTF-8. It escapes (text.ts) all bytes of the characters that are
 * not ASCII: also those that happen to be valid UTF-8, and second bytes that equal a letter, a bracket or a backslash.
 */
import { decodeText, encodeText, escapedByte, mayBeSecondByte } from "./text.ts";

export const UTF8 = "UTF8";

const isHigh = (byte: number): boolean => byte >= 0x80;
/** The bytes from A1 to DF are katakana of one byte. */
const beginsSjisPair = (byte: number): boolean => isHigh(byte) && (byte < 0xa1 || byte > 0xdf);

/** By the names that a server reports. A character of four bytes in GB18030 counts as two pairs. */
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
  if (encoding === UTF8 || encoding === "SQL_ASCII" || !/[\x80-\uffff]/.test(text)) return text;
  const beginsPair = firstBytes.get(encoding);
  const bytes = encodeText(text);
  const units = Buffer.alloc(2 * bytes.length);
  let [at, isSecond] = [0, false];
  for (const byte of bytes) {
    const isEscaped = isHigh(byte) || (isSecond && mayBeSecondByte(byte));
    at = units.writeUInt16LE(isEscaped ? escapedByte(byte) : byte, at);
    isSecond = !isSecond && beginsPair?.(byte) === true;
  }
  return units.toString("utf16le");
}

/** Undoes `escapeFor`. */
export const asDecoded = (text: string): string =>
  text.isWellFormed() ? text : decodeText(encodeText(text));
