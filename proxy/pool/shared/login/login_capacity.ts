/**
 * Counts a login's dedicated connection toward the pool limits. A full pool must still accept
 * clients, so one login at a time may exceed them.
 */
import type { ServerPool } from "../server_pool.ts";

/** A client that is slow to send its password delays the next login by no more than this. */
const EXCLUSIVE_MS = 1000;

export class LoginCapacity {
  #queue: Promise<void> = Promise.resolve();

  /** Resolves to a function that releases the capacity. */
  async acquire(pool: ServerPool): Promise<() => void> {
    if (pool.growth.tryBeginLogin()) return () => pool.growth.endLogin();
    const previous = this.#queue;
    const { promise, resolve } = Promise.withResolvers<void>();
    this.#queue = promise;
    await previous;
    if (pool.growth.tryBeginLogin()) {
      resolve();
      return () => pool.growth.endLogin();
    }
    const timer = setTimeout(resolve, EXCLUSIVE_MS);
    return () => {
      clearTimeout(timer);
      resolve();
    };
  }
}
