/** A time limit for work that cannot be aborted. */

/** A timer with a longer delay would fire at once. */
export const TIMER_MAX_MS = 2 ** 31 - 1;

/** Resolves to the result of `work`, or to `late` after `limitMs`. */
export async function inTimeOr<T>(work: Promise<T>, limitMs: number, late: T): Promise<T> {
  const { promise, resolve } = Promise.withResolvers<T>();
  const timer = setTimeout(() => resolve(late), Math.min(limitMs, TIMER_MAX_MS));
  return await Promise.race([work, promise]).finally(() => clearTimeout(timer));
}
