/**
 * Chooses the next waiter while clients time out in the queue. In FIFO order each statement would
 * start just before its client gives up, and almost none would complete. So waiters that have used
 * half of the observed client timeout yield to later ones. LIFO would starve the oldest waiters,
 * and keep causing timeouts after the overload.
 */
import type { Waiter, WaitQueue } from "./wait_queue.ts";

/** A shorter wait was not ended by a timeout. */
const CLIENT_TIMEOUT_MIN_MS = 20;
/** Fewer canceled waits do not indicate overload. Also the window of the moving average. */
const SAMPLES = 8;
const ESTIMATE_TTL_MIN_MS = 1000;

export class OverloadPolicy {
  #clientTimeoutMs = 0;
  #samples = 0;
  #expiresAt = 0;

  /** A client canceled its statement or disconnected while it waited. */
  onWaitCanceled(waitedMs: number, now: number): void {
    if (waitedMs < CLIENT_TIMEOUT_MIN_MS) return;
    this.#samples = now < this.#expiresAt ? Math.min(this.#samples + 1, SAMPLES) : 1;
    this.#clientTimeoutMs += (waitedMs - this.#clientTimeoutMs) / this.#samples;
    this.#expiresAt = now + Math.max(2 * this.#clientTimeoutMs, ESTIMATE_TTL_MIN_MS);
  }

  /** Undefined if the normal order applies. `waitMaxMs` is query_wait_timeout, or 0. */
  next<T extends Waiter>(queue: WaitQueue<T>, now: number, waitMaxMs: number): T | undefined {
    if (this.#samples < SAMPLES || now >= this.#expiresAt) return undefined;
    const timeoutMs = this.#clientTimeoutMs;
    const waitedMs = now - (queue.since ?? now);
    // A client that outlasts the estimate has another timeout, and must run before it is refused.
    const yieldMaxMs = Math.min(2 * timeoutMs, (timeoutMs + (waitMaxMs || Infinity)) / 2);
    if (waitedMs <= timeoutMs / 2 || waitedMs >= yieldMaxMs) return undefined;
    return queue.firstSince(now - timeoutMs / 2);
  }
}
