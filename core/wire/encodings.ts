/**
 * In some client encodings the second byte of a character may be that of a letter, a bracket or a backslash. The server
 * converts a text before it parses it. pgpool does not, so it escapes these bytes like those that are not UTF-8 (text.ts).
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

/** `text` is the result of `decodeText`. Its length, and the bytes to which it encodes, stay the same. */
export function escapeSecondBytes(text: string, encoding: string): string {
  const beginsPair = encoding === UTF8 ? undefined : firstBytes.get(encoding);
  if (beginsPair === undefined || !/[^ -~\t\r\n]/.test(text)) return text;
  const units = Buffer.from(text, "utf16le");
  let [index, isSecond] = [0, false];
  for (const byte of encodeText(text)) {
    if (!isHigh(byte)) {
      while (isHigh(text.charCodeAt(index))) index++;
      if (isSecond && mayBeSecondByte(byte)) units.writeUInt16LE(escapedByte(byte), 2 * index);
      index++;
    }
    isSecond = !isSecond && beginsPair(byte);
  }
  return units.toString("utf16le");
}

export const unescapeSecondBytes = (text: string): string => decodeText(encodeText(text));
