/**
 * Computes the keys of SCRAM also while no thread of the runtime is free. Look-ups of host names take all threads while
 * the name server is silent. Log-ins would wait then, and health checks would take running servers for dead.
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

/** The threads count as taken after two such times, in milliseconds, without any result. One may be a pause of this process. */
const QUIET_MS = 100;
/** More iterations would stop all sessions for too long: these take some 50 ms. */
const ITERATIONS_HERE_MAX = 100_000;

/** Tests replace `byThread`. */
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
