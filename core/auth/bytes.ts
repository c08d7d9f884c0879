/**
 * Byte operations for passwords and hashes. In core/auth secrets are bytes: a password may be in any
 * encoding, and decoding could make two different passwords equal.
 */
import { createHash, createHmac, timingSafeEqual } from "node:crypto";

/** Lossless one-character-per-byte decoding, so string functions work on any encoding. */
export function latin1(bytes: Uint8Array): string {
  const chunkSize = 4096; // the stack size limits the argument count
  let text = "";
  for (let at = 0; at < bytes.length; at += chunkSize) {
    // 10x faster than spreading, which matters for a large pool_passwd.
    text += Reflect.apply(String.fromCharCode, null, bytes.subarray(at, at + chunkSize));
  }
  return text;
}

/** The inverse of `latin1`. */
export const fromLatin1 = (text: string): Uint8Array =>
  Uint8Array.from(text, (character) => character.charCodeAt(0));

/** The inputs must have equal length. */
export const xorBytes = (left: Uint8Array, right: Uint8Array): Uint8Array =>
  left.map((byte, at) => byte ^ (right[at] ?? 0));

export const sha256 = (data: Uint8Array): Uint8Array => createHash("sha256").update(data).digest();

export const hmacSha256 = (key: Uint8Array, data: Uint8Array): Uint8Array =>
  createHmac("sha256", key).update(data).digest();

/** Constant-time comparison that also hides the secret's length. */
export const equalSecrets = (left: Uint8Array, right: Uint8Array): boolean =>
  timingSafeEqual(sha256(left), sha256(right));

const BASE64_PATTERN = /^(?:[A-Za-z0-9+/]{4})*(?:[A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=)?$/;

/** Strict Base64: no whitespace, padding required, unused bits zero. Undefined if invalid. */
export function decodeBase64(text: string): Uint8Array | undefined {
  if (!BASE64_PATTERN.test(text)) return undefined;
  try {
    return Uint8Array.fromBase64(text, { lastChunkHandling: "strict" });
  } catch {
    return undefined; // the syntax is valid, so unused bits were set
  }
}

export const encodeBase64 = (bytes: Uint8Array): string => bytes.toBase64();

/** Strict UTF-8, or undefined. A leading byte order mark is kept: it is part of the password. */
export function decodeUtf8(bytes: Uint8Array): string | undefined {
  try {
    return new TextDecoder("utf-8", { fatal: true, ignoreBOM: true }).decode(bytes);
  } catch {
    return undefined; // not UTF-8
  }
}
