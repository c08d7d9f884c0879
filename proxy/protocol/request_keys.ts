/** Hash keys for the request cache. Lookups must also compare the bytes. */
import { crc32 } from "node:zlib";
import { DIGITS_MAX, isDigit } from "../../core/sql/syntax/byte_pattern.ts";
import { isWord } from "../../core/sql/syntax/characters.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
import { int32 } from "./server_frames.ts";

const QUOTE = 0x27;
const POINT = 0x2e;
const HEADER_SIZE = 5;
/** Up to this many bytes, a loop is faster than a native call. */
const LOOP_SIZE_MAX = 256;

/**
 * A hash shared by all requests of one `RequestPattern`. Covers the name in a Bind, a whole Parse,
 * or a Query without its constants.
 */
export function requestKey(bytes: Uint8Array): number {
  const end = Math.min(bytes.length, 1 + int32(bytes, 1));
  if (bytes[0] === FRONTEND.Query) return keyOfText(bytes, HEADER_SIZE, end);
  if (bytes[0] === FRONTEND.Parse) return keyOfBytes(bytes, 0, end);
  let key = 0;
  for (let at = HEADER_SIZE + 1; at < end && bytes[at] !== 0; at++)
    key = mix(key, bytes[at] as number);
  return key;
}

export function keyOfBytes(bytes: Uint8Array, from: number, to: number): number {
  if (to - from > LOOP_SIZE_MAX) return crc32(bytes.subarray(from, to)) | 0;
  let key = 0;
  let at = from;
  for (; at + 4 <= to; at += 4) key = mix(key, int32(bytes, at));
  for (; at < to; at++) key = mix(key, bytes[at] as number);
  return key;
}

/** Strings and integers are left out, but not the digits of a name such as `t1`, of a fraction or of a long number. */
function keyOfText(bytes: Uint8Array, from: number, to: number): number {
  let key = 0;
  let at = from;
  while (at < to) {
    const byte = bytes[at++] as number;
    if (!isDigit(byte)) {
      key = mix(key, byte);
      if (byte === QUOTE) while (at < to && bytes[at++] !== QUOTE);
      continue;
    }
    const start = at - 1;
    while (at < to && isDigit(bytes[at] as number)) at++;
    const isFixed =
      at - start > DIGITS_MAX ||
      (start > from && joinsDigits[bytes[start - 1] as number] === 1) ||
      (at < to && joinsDigits[bytes[at] as number] === 1);
    if (isFixed)
      for (let digit = start; digit < at; digit++) key = mix(key, bytes[digit] as number);
  }
  return key;
}

/** Digits next to these bytes get no placeholder in a pattern. */
const joinsDigits = Uint8Array.from({ length: 256 }, (_, byte) =>
  byte === POINT || isWord(byte) ? 1 : 0,
);

const mix = (key: number, value: number): number => (Math.imul(key, 0x0100_0193) + value) | 0;
