/** Synchronous helpers for the password formats of servers and pool_passwd. */

import { pbkdf2Sync } from "node:crypto";
import { encodeBase64 } from "../../../core/auth/bytes.ts";
import type { StoredPassword } from "../../../core/auth/password.ts";
import { PasswordEntries } from "../../../core/auth/pool_passwd.ts";
import {
  type Derivation,
  keysOfSaltedPassword,
  type ScramKeys,
  type ScramVerifier,
  scramKeySize,
} from "../../../core/auth/scram_keys.ts";

/** Like `deriveScramKeysAsync`, but synchronous. */
export const deriveScramKeys = (work: Derivation): ScramKeys =>
  keysOfSaltedPassword(
    pbkdf2Sync(work.password, work.salt, work.iterations, scramKeySize, "sha256"),
  );

export const formatVerifier = (verifier: ScramVerifier): string =>
  `SCRAM-SHA-256$${verifier.iterations}:${encodeBase64(verifier.salt)}` +
  `$${encodeBase64(verifier.storedKey)}:${encodeBase64(verifier.serverKey)}`;

/** Makes the entry of one user. */
export const lookupPassword = (file: Uint8Array, user: string): StoredPassword | undefined =>
  new PasswordEntries(file).find(user);
