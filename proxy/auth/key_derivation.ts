/**
 * Derives SCRAM keys synchronously if the runtime's thread pool is exhausted, as happens when DNS
 * lookups hang. Otherwise logins would hang and health checks would mark live servers as down.
 */
import { pbkdf2Sync } from "node:crypto";
import {
  type Derivation,
  deriveScramKeysAsync,
  keysOfSaltedPassword,
  type ScramKeys,
  scramKeySize,
} from "../../core/auth/scram_keys.ts";
import { withTimeoutOr } from "../../core/base/timer.ts";

/**
 * The pool counts as exhausted after two such intervals with no result. One alone could be a
 * process pause.
 */
const NO_PROGRESS_MS = 100;
/** About 50 ms. More would block all sessions for too long. */
const SYNC_ITERATIONS_MAX = 100_000;

/** Tests replace `deriveAsync`. */
export function keyDerivation(
  deriveAsync = deriveScramKeysAsync,
): (work: Derivation) => Promise<ScramKeys> {
  let resultCount = 0;
  return async (work) => {
    const { password, salt, iterations } = work;
    const derived = deriveAsync(work).finally(() => resultCount++);
    if (iterations > SYNC_ITERATIONS_MAX) return await derived;
    for (let timeoutCount = 0; timeoutCount < 2;) {
      const before = resultCount;
      const keys = await withTimeoutOr(derived, NO_PROGRESS_MS, undefined);
      if (keys !== undefined) return keys;
      timeoutCount = resultCount === before ? timeoutCount + 1 : 0;
    }
    return keysOfSaltedPassword(pbkdf2Sync(password, salt, iterations, scramKeySize, "sha256"));
  };
}
