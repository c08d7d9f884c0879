/**
 * Decodes a configuration file. Some editors begin a file with a byte order mark: Notepad does so in UTF-8,
 * and also in UTF-16, which it called Unicode.
 */

import { decodeText } from "./text.ts";

/** Bytes that are not valid UTF-8 are kept, so that a password in LATIN1 reaches the server unchanged. */
export function decodeConfText(bytes: Uint8Array): string {
  const order = utf16Order(bytes);
  const text = order === undefined ? decodeText(bytes) : new TextDecoder(order).decode(bytes);
  return text.startsWith("\ufeff") ? text.slice(1) : text;
}

/** A configuration begins with an ASCII character, so in UTF-16 one of its first two bytes is zero. */
function utf16Order(bytes: Uint8Array): "utf-16le" | "utf-16be" | undefined {
  const [first, second] = bytes;
  if (second === undefined) return undefined;
  if ((first === 0xff && second === 0xfe) || (first !== 0 && second === 0)) return "utf-16le";
  if ((first === 0xfe && second === 0xff) || (first === 0 && second !== 0)) return "utf-16be";
  return undefined;
}
