/**
 * Chooses the next waiter while clients time out in the queue. In FIFO order each statement would
 * start just before its client gives up, and almost none would complete. So waiters that have used
 * half of the observed client timeout yield to later ones. LIFO would starve the oldest waiters,
 * and keep causing timeouts after the overload.
 */
import type { Waiter, WaitQueue } from "./wait_queue.ts";

/** A shorter wait was probably rerouted. */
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

  /** Undefined if the normal order applies. */
  next<T extends Waiter>(queue: WaitQueue<T>, now: number): T | undefined {
    if (this.#samples < SAMPLES || now >= this.#expiresAt) return undefined;
    const timeoutMs = this.#clientTimeoutMs;
    const waitedMs = now - (queue.since ?? now);
    // A client that has waited twice as long has another timeout, and must not starve.
    if (waitedMs <= timeoutMs / 2 || waitedMs >= 2 * timeoutMs) return undefined;
    return queue.firstSince(now - timeoutMs / 2);
  }
}
