/**
 * Encrypts AES entries in pool_passwd: AES-256-CBC, with the key and IV derived from `.pgpoolkey`
 * by OpenSSL's legacy EVP_BytesToKey. Compatible with pg_enc, but only obfuscation: equal passwords
 * produce equal ciphertexts.
 */
import { createCipheriv, createDecipheriv, createHash } from "node:crypto";
import { decodeBase64, encodeBase64 } from "./bytes.ts";

export type PoolKey = { readonly key: Uint8Array; readonly iv: Uint8Array };

/** Significant bytes of a key file's first line, matching pg_enc's buffer. */
const keyFileSizeMax = 255;
/** Significant bytes of `pg_enc -K`. */
export const keyArgumentSizeMax = 256;

/** SHA-1, one round, no salt. The caller truncates `keyText`. */
export function derivePoolKey(keyText: Uint8Array): PoolKey {
  const sha1 = (data: Uint8Array) => new Uint8Array(createHash("sha1").update(data).digest());
  const first = sha1(keyText);
  const second = sha1(Buffer.concat([first, keyText]));
  const third = sha1(Buffer.concat([second, keyText]));
  const stretched = Buffer.concat([first, second, third]);
  return { key: stretched.subarray(0, 32), iv: stretched.subarray(32, 48) };
}

/**
 * The first line of a key file, without the newline, truncated to 255 bytes. Carriage returns,
 * spaces and `#` are part of the key, and an empty line is the empty key. Undefined for an empty
 * file.
 */
export function keyTextOfFile(content: Uint8Array): Uint8Array | undefined {
  if (content.length === 0) return undefined;
  const newline = content.indexOf(0x0a);
  const line = newline === -1 ? content : content.subarray(0, newline);
  return line.slice(0, keyFileSizeMax);
}

/**
 * Describes bytes that an editor or Windows may have added by accident. As in pg_enc they remain
 * part of the key, so entries created with the same file still decrypt.
 */
export function keyAnomaly(keyText: Uint8Array): string | undefined {
  if (keyText[0] === 0xef && keyText[1] === 0xbb && keyText[2] === 0xbf) {
    return "begins with a byte order mark";
  }
  if (
    (keyText[0] === 0xff && keyText[1] === 0xfe) ||
    (keyText[0] === 0xfe && keyText[1] === 0xff)
  ) {
    return "is UTF-16";
  }
  const last = keyText.at(-1);
  if (last === 0x0d) return "ends with a carriage return (Windows line ending)";
  return last === 0x20 || last === 0x09 ? "ends with whitespace" : undefined;
}

/** A warning about a key file's type or permissions. */
export function keyFileWarning(
  path: string,
  file: { readonly isPlainFile: boolean; readonly mode: number },
): { readonly message: string; readonly usable: boolean } | undefined {
  if (!file.isPlainFile) {
    return { message: `pool key file "${path}" is not a plain file`, usable: false };
  }
  if ((file.mode & 0o077) === 0) return undefined;
  const message = `pool key file "${path}" has group or world access; permissions should be u=rw (0600) or less`;
  return { message, usable: true };
}

/** The base64 text that follows `AES` in pool_passwd. */
export function encryptPassword(password: Uint8Array, pool: PoolKey): string {
  const cipher = createCipheriv("aes-256-cbc", pool.key, pool.iv);
  return encodeBase64(Buffer.concat([cipher.update(password), cipher.final()]));
}

/** Undefined if the input is not Base64 or decryption fails. */
export function decryptPassword(base64: string, pool: PoolKey): Uint8Array | undefined {
  const encrypted = decodeBase64(base64);
  if (encrypted === undefined || encrypted.length === 0 || encrypted.length % 16 !== 0) {
    return undefined;
  }
  try {
    const decipher = createDecipheriv("aes-256-cbc", pool.key, pool.iv);
    return Buffer.concat([decipher.update(encrypted), decipher.final()]);
  } catch {
    return undefined; // bad padding: wrong key or corrupt entry
  }
}
