/**
 * Derives SCRAM keys synchronously if the runtime's thread pool is exhausted, as happens when DNS
 * lookups hang. Otherwise logins would stall and health checks would mark live servers as down.
 */
import { pbkdf2Sync } from "node:crypto";
import {
  type Derivation,
  deriveScramKeysAsync,
  keysOfSaltedPassword,
  type ScramKeys,
  scramKeySize,
} from "../../core/auth/scram_keys.ts";
import { inTimeOr } from "../util/in_time.ts";

/**
 * The pool counts as exhausted after two such intervals with no result. One alone could be a
 * process pause.
 */
const QUIET_MS = 100;
/** About 50 ms. More would block all sessions for too long. */
const ITERATIONS_HERE_MAX = 100_000;

/** Tests replace `deriveAsync`. */
export function keyDerivation(
  byThread = deriveScramKeysAsync,
): (work: Derivation) => Promise<ScramKeys> {
  let resultCount = 0;
  return async (work) => {
    const { password, salt, iterations } = work;
    const derived = byThread(work).finally(() => resultCount++);
    if (iterations > ITERATIONS_HERE_MAX) return await derived;
    for (let quietCount = 0; quietCount < 2; ) {
      const before = resultCount;
      const keys = await inTimeOr(derived, QUIET_MS, undefined);
      if (keys !== undefined) return keys;
      quietCount = resultCount === before ? quietCount + 1 : 0;
    }
    return keysOfSaltedPassword(pbkdf2Sync(password, salt, iterations, scramKeySize, "sha256"));
  };
}
