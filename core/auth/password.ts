/**
 * Stored password formats, the MD5 hashes of PostgreSQL and PCP, and which format supports which
 * authentication method.
 */
import { createHash } from "node:crypto";
import { encodeText } from "../wire/text.ts";
import { equalSecrets, fromLatin1, latin1 } from "./bytes.ts";
import { decryptPassword, type PoolKey } from "./pool_key.ts";
import { parseVerifier, type ScramVerifier } from "./scram_keys.ts";

/** A password as it is stored in pool_passwd or in a `*_password` parameter. */
export type StoredPassword =
  /** `hash` is the text after `md5`. It is not validated, since a malformed hash never matches. */
  | { readonly kind: "md5"; readonly hash: string }
  | { readonly kind: "aes"; readonly base64: string }
  | { readonly kind: "scram"; readonly verifier: ScramVerifier }
  | { readonly kind: "clear"; readonly password: Uint8Array }
  /** An empty password or a malformed verifier. */
  | { readonly kind: "unusable" };

/** A stored password after decryption with the key in `.pgpoolkey`. */
export type Credential =
  | Exclude<StoredPassword, { kind: "aes" }>
  /**
   * An AES entry that could not be decrypted, because the key is missing or wrong. `why` is for the log.
   */
  | { readonly kind: "undecryptable"; readonly why?: string | undefined };

const md5Hex = (data: Uint8Array): string => createHash("md5").update(data).digest("hex");

/** What pcp.conf stores: 32 lower-case hex digits. */
export const pcpMd5 = (password: Uint8Array): string => md5Hex(password);

/** What PostgreSQL and pool_passwd store, without the leading `md5`. */
export const md5Hash = (password: Uint8Array, user: string): string =>
  md5Hex(Buffer.concat([password, encodeText(user)]));

/** The response to AuthenticationMD5Password for a 4-byte salt: `md5` and 32 hex digits. */
export const md5Response = (hash: string, salt: Uint8Array): string =>
  `md5${md5Hex(Buffer.concat([fromLatin1(hash), salt]))}`;

/**
 * Detects the format by prefix, in Pgpool-II's order. The input has one character per byte
 * (`latin1`).
 */
export function parseStoredPassword(written: string): StoredPassword {
  const text = HASH_BEFORE_SPACES.exec(written)?.[0] ?? written;
  if (text.startsWith("md5") && text.length === 35) return { kind: "md5", hash: text.slice(3) };
  if (text.startsWith("AES")) return { kind: "aes", base64: text.slice(3) };
  if (text.startsWith("SCRAM-SHA-256$")) {
    const verifier = parseVerifier(text);
    return verifier === undefined ? { kind: "unusable" } : { kind: "scram", verifier };
  }
  return clearPassword(fromLatin1(text.startsWith("TEXT") ? text.slice(4) : text));
}

/** Hashes and encrypted passwords contain no whitespace, so trailing whitespace is accidental. */
const HASH_BEFORE_SPACES = /^(?:md5[0-9a-f]{32}|AES\S+|SCRAM-SHA-256\$\S+)(?=[ \t]+$)/;

/** Parses a password parameter such as `sr_check_password`, which is an ordinary string. */
export const parseConfiguredPassword = (value: string): StoredPassword =>
  parseStoredPassword(latin1(encodeText(value)));

/** Empty passwords are rejected, as in PostgreSQL. */
function clearPassword(password: Uint8Array): StoredPassword & Credential {
  return password.length === 0 ? { kind: "unusable" } : { kind: "clear", password };
}

/** Decrypts an AES entry, and returns others as they are. `key` is undefined when there is no key file. */
export function decryptStoredPassword(
  stored: StoredPassword,
  key: PoolKey | undefined,
): Credential {
  if (stored.kind !== "aes") return stored;
  const password = key === undefined ? undefined : decryptPassword(stored.base64, key);
  return password === undefined ? { kind: "undecryptable" } : clearPassword(password);
}

/** The MD5 hash for a credential; undefined when it cannot be computed. */
export function md5HashOf(credential: Credential, user: string): string | undefined {
  switch (credential.kind) {
    case "md5":
      return credential.hash;
    case "clear":
      return md5Hash(credential.password, user);
    case "scram":
    case "unusable":
    case "undecryptable":
      return undefined;
  }
}

/** Compares `password` with the credential in constant time. */
export function matchesClear(
  credential: Extract<Credential, { kind: "md5" | "clear" }>,
  user: string,
  password: Uint8Array,
): boolean {
  return credential.kind === "clear"
    ? equalSecrets(credential.password, password)
    : equalSecrets(fromLatin1(credential.hash), fromLatin1(md5Hash(password, user)));
}

/**
 * Whether a verified client certificate names this user (`cert` method). Compares the full common
 * name, ignoring ASCII case. NUL is not a terminator, so `alice\0.evil` is not `alice`
 * (CVE-2026-92868).
 */
export function commonNameMatches(commonName: string | undefined, user: string): boolean {
  if (commonName === undefined || commonName === "" || user.includes("\0")) return false;
  return lowerAscii(commonName) === lowerAscii(user);
}

const lowerAscii = (text: string): string => text.replace(/[A-Z]/g, (c) => c.toLowerCase());
