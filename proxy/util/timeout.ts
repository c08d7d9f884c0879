/** A timeout for work that cannot be aborted. */
import { clampDelay } from "../../core/base/timer.ts";

/** Resolves to the result of `work`, or to `fallback` on timeout. */
export async function withTimeoutOr<T>(
  work: Promise<T>,
  timeoutMs: number,
  fallback: T,
): Promise<T> {
  const { promise, resolve } = Promise.withResolvers<T>();
  const timer = setTimeout(() => resolve(fallback), clampDelay(timeoutMs));
  return await Promise.race([work, promise]).finally(() => clearTimeout(timer));
}
