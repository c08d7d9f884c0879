/** Fails the waiters that get no connection. */
import { BackendUnavailable } from "../../../../core/base/errors.ts";
import type { Borrower } from "../borrower.ts";
import type { PoolCaps, PoolLimits } from "../pool_limits.ts";
import type { StallReserve } from "../stalls/stall_reserve.ts";
import { acquireTimeout, queueFull, stallTimeout } from "./acquire_errors.ts";
import type { Waiters } from "./waiters.ts";

type FailureDeps = {
  readonly waiters: Waiters;
  readonly connections: { readonly size: number; readonly connectingCount: number };
  readonly stalls: Pick<StallReserve, "isActive" | "isAmongEligible">;
  readonly caps: Pick<PoolCaps, "reachedLimit">;
  clock(): number;
  limits(): PoolLimits;
};

export class WaitFailures {
  readonly #deps: FailureDeps;

  constructor(deps: FailureDeps) {
    this.#deps = deps;
  }

  /** Applies max_waiting_clients to a borrower that has just been enqueued. Never fails it synchronously. */
  limitQueue(borrower: Borrower): void {
    const { waiters, connections } = this.#deps;
    const { maxWaiting } = this.#deps.limits();
    const queued = waiters.queue.size - waiters.internalCount - connections.connectingCount;
    if (maxWaiting > 0 && queued > maxWaiting) this.#rejectLater(borrower);
  }

  /** Separate, since a closure would make its caller allocate on every wait. */
  #rejectLater(borrower: Borrower): void {
    queueMicrotask(() => this.#reject(borrower));
  }

  #reject(borrower: Borrower): void {
    const { waiters, stalls } = this.#deps;
    if (waiters.isUrgent(borrower)) return;
    const { maxWaiting } = this.#deps.limits();
    // Stalled statements must not displace those that the reserve can serve.
    if (stalls.isAmongEligible(borrower, maxWaiting)) return;
    // One that returns to its position is rejected only if that is beyond the limit.
    const allowed = waiters.queue.isReturning(borrower) ? maxWaiting + waiters.internalCount : 0;
    if (waiters.queue.leading(allowed).includes(borrower)) return;
    if (borrower.statement?.canReject() !== true || !waiters.queue.has(borrower)) return;
    waiters.remove(borrower, this.#deps.clock(), "rejections");
    borrower.refused(queueFull);
  }

  /** Applies query_wait_timeout. */
  checkTimeouts(limits: PoolLimits, now: number): void {
    const { queue } = this.#deps.waiters;
    const hasExpired = (since = now) => now - since >= limits.waitMs;
    if (limits.waitMs <= 0 || !hasExpired(queue.since)) return;
    for (const borrower of queue.all()) {
      if (!hasExpired(queue.sinceOf(borrower))) continue;
      this.#deps.waiters.remove(borrower, now, "timeouts");
      borrower.refused(this.#timeoutError(limits));
    }
  }

  #timeoutError(limits: PoolLimits): Error {
    const { connections, caps, stalls } = this.#deps;
    if (connections.size < limits.size) return acquireTimeout(limits, caps.reachedLimit());
    return stalls.isActive ? stallTimeout(limits) : acquireTimeout(limits, undefined);
  }

  /** No connection could be opened. */
  refuseAll(error: Error): void {
    const { waiters } = this.#deps;
    const now = this.#deps.clock();
    const all = waiters.queue.all();
    for (const borrower of all) waiters.remove(borrower, now);
    for (const borrower of all) borrower.refused(error);
  }

  refusePolls(): void {
    const { waiters } = this.#deps;
    for (const poll of waiters.queue.all().filter(({ isPoll }) => isPoll)) {
      waiters.remove(poll, this.#deps.clock());
      poll.refused(new BackendUnavailable("the pool's connections are being closed"));
    }
  }
}
