/** Hash keys for the request cache. Lookups must also compare the bytes. */
import { isWord } from "../../../core/sql/syntax/characters.ts";
import { DIGITS_MAX, isDigit } from "../../../core/sql/syntax/text_pattern.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import { int32 } from "./server_frames.ts";

const QUOTE = 0x27;
const POINT = 0x2e;
const HEADER_SIZE = 5;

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
  let key = 0;
  let at = from;
  for (; at + 4 <= to; at += 4) key = mix(key, int32(bytes, at));
  for (; at < to; at++) key = mix(key, bytes[at] as number);
  return key;
}

/** Strings and integers are left out, but not the digits of a name such as `t1`, of a fraction or of a long number. */
function keyOfText(bytes: Uint8Array, from: number, to: number): number {
  let key = 0;
  let previous = 0;
  for (let at = from; at < to; at++) {
    const byte = bytes[at] as number;
    const after = isDigit(byte) && !joinsDigits(previous) ? skipInteger(bytes, at) : at;
    if (after > at) {
      at = after - 1;
      continue;
    }
    if (byte === QUOTE) for (at++; at < to && bytes[at] !== QUOTE; ) at++;
    previous = byte;
    key = mix(key, byte);
  }
  return key;
}

/** Returns `at` if the digits would not get a placeholder in a pattern. */
function skipInteger(bytes: Uint8Array, at: number): number {
  let end = at;
  while (isDigit(bytes[end] as number)) end++;
  return end - at > DIGITS_MAX || joinsDigits(bytes[end] as number) ? at : end;
}

const joinsDigits = (byte: number): boolean => byte === POINT || isWord(byte);

const mix = (key: number, value: number): number => (Math.imul(key, 0x0100_0193) + value) | 0;
