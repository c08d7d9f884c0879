/**
 * Connection waiters, in the order of their tickets. With many clients nearly every query passes through
 * the queue. A Map would hash each entry twice and scan deleted entries to find the first.
 */

/** Only the queue sets these. */
export interface Waiter {
  /** Absolute index in the FIFO, `RETURNING`, or `ABSENT`. */
  index?: number;
  ticket?: number;
  /** The start of the wait. */
  since?: number;
}

const ABSENT = -1;
const RETURNING = -2;
/** Minimum number of removed leading entries before compaction. */
const REMOVED_MIN = 1024;

const ticketOf = (waiter: Waiter | undefined): number => waiter?.ticket ?? Number.POSITIVE_INFINITY;
const byTicket = (a: Waiter, b: Waiter): number => ticketOf(a) - ticketOf(b);

export class WaitQueue<T extends Waiter> {
  /**
   * Tickets and times both ascend. Removed entries are undefined. `#head` points to a live entry unless
   * there is none.
   */
  #fifo: (T | undefined)[] = [];
  #head = 0;
  /** The absolute index of the entry at index 0. */
  #dropped = 0;
  /** The absolute index at which `firstSince` continues. */
  #cursor = 0;
  #lastTicket = 0;
  /** The waiters that do not belong at the end of the FIFO, sorted by ticket. */
  readonly #returning: T[] = [];
  size = 0;

  get first(): T | undefined {
    if (this.size === 0) return undefined;
    const first = this.#fifo[this.#head];
    if (this.#returning.length === 0) return first;
    return ticketOf(first) < ticketOf(this.#returning[0]) ? first : this.#returning[0];
  }

  /** The start of the longest wait. */
  get since(): number | undefined {
    return this.size === 0 ? undefined : this.sinceExcept(undefined);
  }

  /** The start of the longest wait of a waiter that is not `excluded`. */
  sinceExcept(excluded: ReadonlySet<T> | undefined): number | undefined {
    let since: number | undefined;
    for (let at = this.#head; at < this.#fifo.length && since === undefined; at++) {
      const waiter = this.#fifo[at];
      if (waiter !== undefined && excluded?.has(waiter) !== true) since = waiter.since;
    }
    for (let at = 0; at < this.#returning.length; at++) {
      const waiter = this.#returning[at] as T;
      if (excluded?.has(waiter) !== true)
        since = Math.min(since ?? Number.POSITIVE_INFINITY, waiter.since as number);
    }
    return since;
  }

  /** The waiter that was enqueued `offset` places after the first, unless it has left or one has returned. */
  afterFirst(offset: number): T | undefined {
    return this.#returning.length === 0 ? this.#fifo[this.#head + offset] : undefined;
  }

  /** The first waiter whose wait began at or after `time`, except those that an earlier call skipped. */
  firstSince(time: number): T | undefined {
    const fifo = this.#fifo;
    let at = Math.max(this.#head, this.#cursor - this.#dropped);
    while (at < fifo.length && (fifo[at]?.since ?? Number.NEGATIVE_INFINITY) < time) at++;
    this.#cursor = this.#dropped + at;
    for (const waiter of this.#returning)
      if ((waiter.since as number) >= time && ticketOf(waiter) < ticketOf(fifo[at])) return waiter;
    return fifo[at];
  }

  /** The start of the wait; undefined if the waiter is not queued. */
  sinceOf(waiter: T): number | undefined {
    return this.has(waiter) ? waiter.since : undefined;
  }

  has({ index = ABSENT }: T): boolean {
    return index !== ABSENT;
  }

  /** Whether the waiter is queued ahead of its arrival. */
  isReturning({ index }: T): boolean {
    return index === RETURNING;
  }

  all(): T[] {
    return this.leading(this.size);
  }

  /** The first waiters. */
  leading(count: number): T[] {
    const found: T[] = [];
    for (let at = this.#head; at < this.#fifo.length && found.length < count; at++) {
      const waiter = this.#fifo[at];
      if (waiter !== undefined) found.push(waiter);
    }
    if (this.#returning.length === 0) return found;
    return found.concat(this.#returning.slice(0, count)).sort(byTicket).slice(0, count);
  }

  /** `waitedMs` counts as a part of this wait. */
  add(waiter: T, ticket: number, now: number, waitedMs = 0): void {
    waiter.ticket = ticket;
    waiter.since = now - waitedMs;
    this.size++;
    if (ticket > this.#lastTicket && waitedMs === 0) {
      this.#lastTicket = ticket;
      waiter.index = this.#dropped + this.#fifo.length;
      this.#fifo.push(waiter);
    } else this.#addReturning(waiter);
  }

  /** Separate, since a closure would make its caller allocate on every wait. */
  #addReturning(waiter: T): void {
    waiter.index = RETURNING;
    const at = this.#returning.findLastIndex((each) => byTicket(each, waiter) <= 0) + 1;
    this.#returning.splice(at, 0, waiter);
  }

  /** No-op if the waiter is not queued. */
  remove(waiter: T): void {
    const { index = ABSENT } = waiter;
    if (index === ABSENT) return;
    waiter.index = ABSENT;
    this.size--;
    if (index === RETURNING) {
      this.#returning.splice(this.#returning.indexOf(waiter), 1);
      return;
    }
    const fifo = this.#fifo;
    fifo[index - this.#dropped] = undefined;
    while (this.#head < fifo.length && fifo[this.#head] === undefined) this.#head++;
    if (this.#head >= REMOVED_MIN && this.#head * 2 >= fifo.length) this.#dropRemoved();
  }

  #dropRemoved(): void {
    this.#fifo = this.#fifo.slice(this.#head);
    this.#dropped += this.#head;
    this.#head = 0;
  }
}
