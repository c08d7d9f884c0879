/** SCRAM-SHA-256 key derivation (RFC 5802 section 3, RFC 7677) and PostgreSQL's verifier format. */
import { pbkdf2 } from "node:crypto";
import { encodeText } from "../wire/text.ts";
import { decodeBase64, equalSecrets, hmacSha256, sha256 } from "./bytes.ts";

/** Derived from a password, salt and iteration count. `clientKey` is password-equivalent. */
export type ScramKeys = {
  readonly clientKey: Uint8Array;
  readonly storedKey: Uint8Array;
  readonly serverKey: Uint8Array;
};

/**
 * `SCRAM-SHA-256$iterations:salt$StoredKey:ServerKey`, as PostgreSQL stores it. It can verify a client, and
 * cannot be used to log in.
 */
export type ScramVerifier = {
  readonly iterations: number;
  readonly salt: Uint8Array;
  readonly storedKey: Uint8Array;
  readonly serverKey: Uint8Array;
};

/** The input of PBKDF2 (2.3 ms for 4096 iterations). `password` is the result of SASLprep. */
export type Derivation = {
  readonly password: Uint8Array;
  readonly salt: Uint8Array;
  readonly iterations: number;
};

/** Size of SHA-256's output, and so of every key, proof and signature. */
export const scramKeySize = 32;

/** The iteration count of new verifiers in PostgreSQL and Pgpool-II. */
export const scramDefaultIterations = 4096;

/**
 * The server chooses the iteration count, and without a limit it could keep pgpool busy for hours.
 * PgBouncer has the same limit (CVE-2026-6669).
 */
export const scramIterationsMax = 1_000_000;

/** Runs PBKDF2 on the runtime's thread pool, so that other clients are served meanwhile. */
export function deriveScramKeysAsync(work: Derivation): Promise<ScramKeys> {
  return new Promise((resolve, reject) => {
    const { password, salt, iterations } = work;
    pbkdf2(password, salt, iterations, scramKeySize, "sha256", (error, salted) => {
      if (error) reject(error);
      else resolve(keysOfSaltedPassword(salted));
    });
  });
}

export function keysOfSaltedPassword(salted: Uint8Array): ScramKeys {
  const clientKey = hmacSha256(salted, encodeText("Client Key"));
  const serverKey = hmacSha256(salted, encodeText("Server Key"));
  return { clientKey, storedKey: sha256(clientKey), serverKey };
}

export const sameSaltParams = (
  left: { readonly salt: Uint8Array; readonly iterations: number },
  right: { readonly salt: Uint8Array; readonly iterations: number },
): boolean => left.iterations === right.iterations && equalSecrets(left.salt, right.salt);

const VERIFIER_PATTERN = /^SCRAM-SHA-256\$([0-9]{1,7}):([^$:]+)\$([^$:]+):([^$:]+)$/;

/** Undefined if PostgreSQL would not accept the verifier. */
export function parseVerifier(text: string): ScramVerifier | undefined {
  const match = VERIFIER_PATTERN.exec(text);
  const iterations = Number(match?.[1]);
  const [salt, storedKey, serverKey] = [2, 3, 4].map((at) => decodeBase64(match?.[at] ?? ""));
  if (salt === undefined || storedKey === undefined || serverKey === undefined) return undefined;
  if (storedKey.length !== scramKeySize || serverKey.length !== scramKeySize) return undefined;
  if (iterations < 1 || iterations > scramIterationsMax || salt.length === 0) return undefined;
  return { iterations, salt, storedKey, serverKey };
}
