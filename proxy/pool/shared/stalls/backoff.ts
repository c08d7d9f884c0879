/** The exponential backoff before an evicted statement may use the reserve again. */

const INITIAL_MS = 250;
const MAX_MS = 4000;

export type Backoff = { readonly delayMs: number; readonly until: number };

/** Evictions during one backoff count as one. */
export function nextBackoff(last: Backoff | undefined, now: number): Backoff {
  if (last !== undefined && now < last.until) return last;
  const delayMs = last === undefined ? INITIAL_MS : Math.min(2 * last.delayMs, MAX_MS);
  return { delayMs, until: now + delayMs };
}
