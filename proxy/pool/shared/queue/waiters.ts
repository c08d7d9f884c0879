/** The borrowers that wait for a pool's connections, and the order in which they are served. */
import type { Clock } from "../../../../core/base/ports.ts";
import type { WaitFailure } from "../../../stats/meters.ts";
import type { Borrower } from "../borrower.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import { OverloadPolicy } from "./overload_policy.ts";
import { nextTicket } from "./queue_position.ts";
import { WaitQueue } from "./wait_queue.ts";

/** A wait this long suggests that the holders will not release their connections soon. */
export const LONG_WAIT_MS = 2000;
/** Matching settings let at most this many clients overtake a waiter, during its first `OVERTAKE_MS`. */
export const OVERTAKERS_MAX = 16;
const OVERTAKE_MS = 100;

/** Called when a borrower leaves the queue, with or without a connection. */
export type OnWaitEnded = (ms: number, failure?: WaitFailure) => void;

export class Waiters {
  readonly queue = new WaitQueue<Borrower>();
  readonly #clock: Clock;
  readonly #onWaitEnded: OnWaitEnded | undefined;
  readonly #overload = new OverloadPolicy();
  /** The members of `queue` that have priority. */
  readonly #priority = new Set<Borrower>();
  /** The members of `queue` that precede all others. */
  readonly #urgent = new Set<Borrower>();
  /** The members of `queue` that serve no client. */
  readonly #background = new Set<Borrower>();
  /** Waiters that are not statements, such as logins and background scans. */
  internalCount = 0;

  constructor(clock: Clock, onWaitEnded: OnWaitEnded | undefined) {
    this.#clock = clock;
    this.#onWaitEnded = onWaitEnded;
  }

  get count(): number {
    return this.queue.size;
  }
  /** Included in `count` and `internalCount`. */
  get backgroundCount(): number {
    return this.#background.size;
  }
  get hasUrgent(): boolean {
    return this.#urgent.size > 0;
  }
  /** Enqueue time of the client that has waited longest. */
  get since(): number | undefined {
    return this.queue.sinceExcept(this.#background);
  }
  get hasLongWait(): boolean {
    const { since } = this;
    return since !== undefined && this.#clock() - since >= LONG_WAIT_MS;
  }

  isUrgent(borrower: Borrower): boolean {
    return this.#urgent.has(borrower);
  }

  add(borrower: Borrower): void {
    const { position } = borrower;
    this.queue.add(borrower, position?.ticket ?? nextTicket(), this.#clock(), position?.waitedMs);
    if (borrower.hasPriority) this.#priority.add(borrower);
    if (borrower.isInternal) this.internalCount++;
    if (borrower.isBackground) this.#background.add(borrower);
  }

  /** Puts the borrower before all others. False if it is not waiting. */
  makeUrgent(borrower: Borrower): boolean {
    if (!this.queue.has(borrower)) return false;
    this.#urgent.add(borrower);
    return true;
  }

  /** Removes a borrower that gets a connection. */
  grant(borrower: Borrower, now: number): void {
    if (this.queue.isReturning(borrower)) borrower.position?.onGrantedEarly(now);
    this.remove(borrower, now);
  }

  /** No-op if the borrower is not waiting. */
  remove(borrower: Borrower, now: number, failure?: WaitFailure): void {
    const since = this.queue.sinceOf(borrower);
    if (since === undefined) return;
    this.queue.remove(borrower);
    if (borrower.hasPriority) this.#priority.delete(borrower);
    if (this.#urgent.size > 0) this.#urgent.delete(borrower);
    if (borrower.isInternal) this.internalCount--;
    if (borrower.isBackground) this.#background.delete(borrower);
    else this.#onWaitEnded?.(now - since, failure);
  }

  /** A wait that pgpool has rerouted says nothing about the client's timeout. */
  cancel(borrower: Borrower, isRerouted: boolean): void {
    const now = this.#clock();
    const since = this.queue.sinceOf(borrower);
    if (since !== undefined && !borrower.isInternal && !isRerouted)
      this.#overload.onWaitCanceled(now - since, now);
    if (isRerouted) borrower.position?.onRerouted();
    this.remove(borrower, now);
  }

  /** The waiter that gets an idle connection. */
  nextForIdle(waitMs: number): Borrower | undefined {
    return (
      this.#firstUrgent ??
      this.#overload.next(this.queue, this.#clock(), waitMs) ??
      this.queue.first
    );
  }

  /** The waiter that gets the connection that `holder` releases. */
  nextForReleased(
    server: ServerConnection,
    holder: Borrower,
    now: number,
    waitMs: number,
  ): Borrower | undefined {
    return (
      this.#firstUrgent ??
      // Never twice in a row, so that other waiters are not starved.
      (holder.hasPriority ? undefined : this.firstWithPriority) ??
      this.#overload.next(this.queue, now, waitMs) ??
      this.#firstMatching(server, now)
    );
  }

  get #firstUrgent(): Borrower | undefined {
    return this.#urgent.size === 0 ? undefined : this.#urgent.values().next().value;
  }

  get firstWithPriority(): Borrower | undefined {
    return this.#priority.size === 0 ? undefined : this.#priority.values().next().value;
  }

  /** Prefers a waiter with the connection's settings, which needs no setup. */
  #firstMatching({ state: { settings } }: ServerConnection, now: number): Borrower | undefined {
    const { first } = this.queue;
    if (first === undefined || first.settings === settings) return first;
    if (now - (first.since as number) >= OVERTAKE_MS) return first;
    for (let offset = 1; offset <= OVERTAKERS_MAX; offset++) {
      const waiter = this.queue.afterFirst(offset);
      if (waiter?.settings === settings) return waiter;
    }
    return first;
  }
}
