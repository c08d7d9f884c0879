/**
 * The hash by which a node proves that it knows `wd_authkey`. In Pgpool's protocol it covers only two
 * numbers of the message, and can be replayed.
 */

import { createHash, createHmac, timingSafeEqual } from "node:crypto";

/** Packages of Pgpool-II, which are built with OpenSSL, use `hmac`. Builds without OpenSSL use `md5`. */
export type AuthAlgorithm = "hmac" | "md5";

/** The input of the hash in ADD NODE and NODE INFO. Both numbers are in the same message. */
export const nodeClaim = (state: number, wdPort: number): string =>
  `state=${state} wd_port=${wdPort}`;

/** The input of the hash in a heartbeat. */
export const heartbeatClaim = (seconds: number, microseconds: number, host: string): string =>
  `tv_sec=${seconds} tv_usec=${microseconds} from=${host}`;

/** Lower-case hex: 64 digits, or 32 in the form of MD5. */
export function authHash(key: string, claim: string, algorithm: AuthAlgorithm = "hmac"): string {
  if (algorithm === "hmac") return createHmac("sha256", key).update(claim).digest("hex");
  const bytes = Buffer.from(key);
  const half = Math.trunc(bytes.length / 2);
  const inner = md5(Buffer.concat([bytes.subarray(half), bytes.subarray(0, half)]));
  return md5(Buffer.from(inner + claim));
}

const md5 = (bytes: Uint8Array): string => createHash("md5").update(bytes).digest("hex");

/** Compares in constant time. */
export function verifyAuthHash(
  hash: string | undefined,
  key: string,
  claim: string,
  algorithm: AuthAlgorithm = "hmac",
): boolean {
  const expected = Buffer.from(authHash(key, claim, algorithm));
  const given = Buffer.from(hash ?? "");
  return given.length === expected.length && timingSafeEqual(given, expected);
}
