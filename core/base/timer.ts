/** Keeps timer delays in the range that the runtime supports. */

const MAX_DELAY_MS = 2 ** 31 - 1;

/** Use for every configurable delay: a timer set for more than 24.8 days overflows and fires at once. */
export const clampDelay = (ms: number): number => Math.min(Math.max(0, ms), MAX_DELAY_MS);
