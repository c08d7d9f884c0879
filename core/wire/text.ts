/**
 * Lossless decoding of protocol strings. They are usually UTF-8, but encodings such as LATIN1 or
 * SJIS put other bytes in startup parameters and statements. Each invalid byte maps to a lone
 * surrogate in U+DC80…U+DCFF and back, like Python's surrogateescape.
 */

// A byte order mark is data here: a decoder that strips it would change the message.
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });
const encoder = new TextEncoder();

const REPLACEMENT = "\ufffd";
const ESCAPE_BASE = 0xdc00;

export const escapedByte = (byte: number): number => ESCAPE_BASE + byte;
/** Whether this byte may be escaped although it is ASCII: see encodings.ts. */
export const mayBeSecondByte = (byte: number): boolean => byte >= 0x40;

/** Decodes any bytes; round-trips through `encodeText`. */
export function decodeText(bytes: Uint8Array): string {
  const text = decoder.decode(bytes);
  return text.includes(REPLACEMENT) ? decodeEscaping(bytes) : text;
}

/**
 * UTF-8, except that U+DC40…U+DCFF standing alone are the bytes they were made from. U+DC00…U+DC3F are the marks of
 * encodings.ts, and have no bytes. Other lone surrogates, which no decoded text contains, become U+FFFD.
 */
export function encodeText(text: string): Uint8Array {
  return text.isWellFormed() ? encoder.encode(text) : encodeEscaped(text);
}

/** The number of UTF-16 code units that become a string in one call. */
const PIECE_LENGTH = 4096;

/** Like `decodeText`, for bytes that are probably not UTF-8. A native call for each would take seconds for a long text. */
export function decodeEscaping(bytes: Uint8Array): string {
  const units = new Uint16Array(bytes.length);
  let length = 0;
  for (let at = 0; at < bytes.length;) {
    const first = bytes[at] ?? 0;
    const size = sequenceSize(bytes, at);
    let code = size === 0 ? escapedByte(first) : size === 1 ? first : first & (0x7f >> size);
    for (let i = 1; i < size; i++) code = (code << 6) | ((bytes[at + i] ?? 0) & 0x3f);
    if (size === 4) units[length++] = 0xd7c0 + (code >> 10);
    units[length++] = size === 4 ? 0xdc00 + (code & 0x3ff) : code;
    at += size || 1;
  }
  const pieces: string[] = [];
  for (let at = 0; at < length; at += PIECE_LENGTH) {
    const piece = units.subarray(at, Math.min(at + PIECE_LENGTH, length));
    pieces.push(Reflect.apply(String.fromCharCode, undefined, piece));
  }
  return pieces.join("");
}

/** Bytes in the UTF-8 sequence at `at`; 0 when there is none (table 3-7 of the Unicode standard). */
function sequenceSize(bytes: Uint8Array, at: number): number {
  const first = bytes[at] ?? 0;
  if (first < 0x80) return 1;
  if (first < 0xc2 || first > 0xf4) return 0;
  const size = first < 0xe0 ? 2 : first < 0xf0 ? 3 : 4;
  // The second byte's range excludes overlong forms, surrogates and what lies beyond U+10FFFF.
  const low = first === 0xe0 ? 0xa0 : first === 0xf0 ? 0x90 : 0x80;
  const high = first === 0xed ? 0x9f : first === 0xf4 ? 0x8f : 0xbf;
  const second = bytes[at + 1] ?? 0;
  if (second < low || second > high) return 0;
  for (let i = 2; i < size; i++) {
    if (((bytes[at + i] ?? 0) & 0xc0) !== 0x80) return 0;
  }
  return size;
}

function encodeEscaped(text: string): Uint8Array {
  // The encoder has written the three bytes of U+FFFD for each lone surrogate. The bytes are moved up in place.
  const bytes = encoder.encode(text);
  let length = 0;
  for (let at = 0, from = 0; at < text.length; at++) {
    // By code points, so that the low half of a proper pair is never taken for an escaped byte.
    const code = text.codePointAt(at) ?? 0;
    const size = code < 0x80 ? 1 : code < 0x800 ? 2 : code < 0x1_0000 ? 3 : 4;
    if (code >= ESCAPE_BASE && code <= ESCAPE_BASE + 0xff) {
      if (mayBeSecondByte(code - ESCAPE_BASE)) bytes[length++] = code - ESCAPE_BASE;
    } else {
      for (let i = 0; i < size; i++) bytes[length++] = bytes[from + i] ?? 0;
    }
    from += size;
    if (size === 4) at++;
  }
  return bytes.subarray(0, length);
}
