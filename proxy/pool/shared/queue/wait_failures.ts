/** Fails the waiters that get no connection, and counts them. */
import { BackendUnavailable } from "../../../../core/base/errors.ts";
import type { WaitFailure } from "../../../stats/meter.ts";
import type { Borrower } from "../borrower.ts";
import type { PoolCaps, PoolLimits } from "../pool_limits.ts";
import type { StallAdmission } from "../stalls/stall_admission.ts";
import { acquireTimeout, deadlock, heldTimeout, queueFull } from "./acquire_errors.ts";
import type { WaitQueue } from "./wait_queue.ts";
import type { Waiters } from "./waiters.ts";

type FailureDeps = {
  readonly waiters: Waiters;
  readonly connections: { readonly size: number; readonly openingCount: number };
  readonly admission: Pick<StallAdmission, "onEnd">;
  readonly caps: Pick<PoolCaps, "reachedLimit">;
  clock(): number;
  limits(): PoolLimits;
};

export class WaitFailures {
  readonly #deps: FailureDeps;
  /** Number of query_wait_timeout errors since startup. */
  timeouts = 0;
  /** Number of max_waiting_clients errors since startup. */
  rejections = 0;

  constructor(deps: FailureDeps) {
    this.#deps = deps;
  }

  /** Applies max_waiting_clients to a borrower that has just been enqueued. Never fails it synchronously. */
  limitQueue(borrower: Borrower): void {
    const { waiters, connections } = this.#deps;
    const { maxWaiting } = this.#deps.limits();
    const queued = waiters.queue.size - waiters.internalCount - connections.openingCount;
    if (maxWaiting > 0 && queued > maxWaiting) this.#rejectLater(borrower);
  }

  /** max_waiting_clients applies to each queue separately, so that held statements displace no others. */
  limitHeld(borrower: Borrower): void {
    const { waiters, connections } = this.#deps;
    const { maxWaiting } = this.#deps.limits();
    const queue = waiters.queueOf(borrower);
    if (maxWaiting > 0 && queue !== undefined && queue.size - connections.openingCount > maxWaiting)
      this.#reject(borrower);
  }

  /** Separate, since a closure would make its caller allocate on every wait. */
  #rejectLater(borrower: Borrower): void {
    queueMicrotask(() => this.#reject(borrower));
  }

  #reject(borrower: Borrower): void {
    const { waiters } = this.#deps;
    if (waiters.isUrgent(borrower)) return;
    if (borrower.canReject?.() !== true || waiters.queueOf(borrower) === undefined) return;
    this.#remove(borrower, this.#deps.clock(), "rejections");
    borrower.refused(queueFull);
  }

  /** Applies query_wait_timeout. */
  checkTimeouts(limits: PoolLimits, now: number): void {
    const { waiters, connections, caps } = this.#deps;
    if (limits.waitMs <= 0) return;
    this.#expire(waiters.queue, limits.waitMs, now, () =>
      acquireTimeout(limits, connections.size < limits.size ? caps.reachedLimit() : undefined),
    );
    this.#expire(waiters.held, limits.waitMs, now, () => heldTimeout(limits));
  }

  #expire(queue: WaitQueue<Borrower>, waitMs: number, now: number, error: () => Error): void {
    for (;;) {
      const { first: borrower, since = now } = queue;
      if (borrower === undefined || now - since < waitMs) return;
      this.#remove(borrower, now, "timeouts");
      borrower.refused(error());
    }
  }

  #remove(borrower: Borrower, now: number, failure: WaitFailure): void {
    this.#deps.waiters.remove(borrower, now, failure);
    if (borrower.isBackground) return;
    this[failure]++;
    this.#deps.admission.onEnd(borrower);
  }

  /** No connection could be opened. */
  refuseAll(error: Error): void {
    const { waiters, admission } = this.#deps;
    const now = this.#deps.clock();
    const all = waiters.queue.all();
    for (const borrower of all) waiters.remove(borrower, now);
    for (const borrower of all) admission.onEnd(borrower);
    for (const borrower of all) borrower.refused(error);
  }

  refusePolls(): void {
    const { waiters } = this.#deps;
    for (const poll of waiters.queue.all().filter(({ isPoll }) => isPoll)) {
      waiters.remove(poll, this.#deps.clock());
      poll.refused(new BackendUnavailable("the pool's connections are being closed"));
    }
  }

  /**
   * Breaks a deadlock at a cap by rejecting the newest waiter that holds another connection. False
   * if there is none.
   */
  refuseOneHolder(): boolean {
    const { waiters, caps } = this.#deps;
    const borrower = waiters.queue.all().findLast((each) => each.holdsOther);
    if (borrower === undefined) return false;
    waiters.remove(borrower, this.#deps.clock());
    borrower.refused(deadlock(caps.reachedLimit()));
    return true;
  }
}
