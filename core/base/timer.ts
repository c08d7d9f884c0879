/** Timeouts, with delays in the range that the runtime supports. */

const MAX_DELAY_MS = 2 ** 31 - 1;

/** Use for every configurable delay: a timer set for more than 24.8 days overflows and fires at once. */
export const clampDelay = (ms: number): number => Math.min(Math.max(0, ms), MAX_DELAY_MS);

/** For `work` that cannot be aborted. Resolves to its result, or to `fallback` on timeout. */
export async function withTimeoutOr<T>(
  work: Promise<T>,
  timeoutMs: number,
  fallback: T,
): Promise<T> {
  const { promise, resolve } = Promise.withResolvers<T>();
  const timer = setTimeout(() => resolve(fallback), clampDelay(timeoutMs));
  return await Promise.race([work, promise]).finally(() => clearTimeout(timer));
}

/** `work` must stop when its signal is aborted. */
export async function withTimeout<T>(
  timeoutMs: number,
  work: (signal: AbortSignal) => Promise<T>,
  outer?: AbortSignal,
): Promise<T> {
  const timeout = new AbortController();
  const timer = setTimeout(
    () => timeout.abort(new Error(`no response within ${timeoutMs} ms`)),
    clampDelay(timeoutMs),
  );
  try {
    return await work(
      outer === undefined ? timeout.signal : AbortSignal.any([outer, timeout.signal]),
    );
  } finally {
    clearTimeout(timer);
  }
}
