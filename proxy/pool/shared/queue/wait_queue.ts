/**
 * FIFO queue of connection waiters. With many clients nearly every query passes through it. A Map
 * would hash each entry twice and scan deleted entries to find the first.
 */

export interface Waiter {
  /** Absolute position, private to the queue. */
  position?: number;
}

/** Minimum number of removed leading entries before compaction. */
const REMOVED_MIN = 1024;

export class WaitQueue<T extends Waiter> {
  /** Removed entries are undefined. `#head` points to a live entry unless the queue is empty. */
  #waiters: (T | undefined)[] = [];
  /** Enqueue times. */
  #times: number[] = [];
  #head = 0;
  /** The position of the entry at index 0. */
  #dropped = 0;
  /** The position at which `firstSince` continues. */
  #cursor = 0;
  size = 0;

  get first(): T | undefined {
    return this.size === 0 ? undefined : this.#waiters[this.#head];
  }

  /** Enqueue time of the oldest waiter. */
  get since(): number | undefined {
    return this.size === 0 ? undefined : this.#times[this.#head];
  }

  /** Enqueue time of the oldest waiter that is not `excluded`. */
  sinceExcept(excluded: ReadonlySet<T>): number | undefined {
    if (excluded.size === 0) return this.since;
    for (let at = this.#head; at < this.#waiters.length; at++) {
      const waiter = this.#waiters[at];
      if (waiter !== undefined && !excluded.has(waiter)) return this.#times[at];
    }
    return undefined;
  }

  /** The waiter that was enqueued `offset` places after the first, unless it has left. */
  afterFirst(offset: number): T | undefined {
    return this.#waiters[this.#head + offset];
  }

  /** The oldest waiter enqueued at or after `time`, except those that an earlier call skipped. */
  firstSince(time: number): T | undefined {
    const waiters = this.#waiters;
    let at = Math.max(this.#head, this.#cursor - this.#dropped);
    while (at < waiters.length && (waiters[at] === undefined || (this.#times[at] ?? 0) < time))
      at++;
    this.#cursor = this.#dropped + at;
    return waiters[at];
  }

  /** Enqueue time; undefined if the waiter is not queued. */
  sinceOf(waiter: T): number | undefined {
    const at = (waiter.position ?? -1) - this.#dropped;
    return at >= 0 && this.#waiters[at] === waiter ? this.#times[at] : undefined;
  }

  has(waiter: T): boolean {
    return this.sinceOf(waiter) !== undefined;
  }

  all(): T[] {
    return this.#waiters.filter((waiter) => waiter !== undefined);
  }

  /** The oldest waiters. */
  leading(count: number): T[] {
    const found: T[] = [];
    for (let at = this.#head; at < this.#waiters.length && found.length < count; at++) {
      const waiter = this.#waiters[at];
      if (waiter !== undefined) found.push(waiter);
    }
    return found;
  }

  add(waiter: T, now: number): void {
    waiter.position = this.#dropped + this.#waiters.length;
    this.#waiters.push(waiter);
    this.#times.push(now);
    this.size++;
  }

  /** No-op if the waiter is not queued. */
  remove(waiter: T): void {
    const waiters = this.#waiters;
    const at = (waiter.position ?? -1) - this.#dropped;
    if (at < 0 || waiters[at] !== waiter) return;
    waiters[at] = undefined;
    this.size--;
    while (this.#head < waiters.length && waiters[this.#head] === undefined) this.#head++;
    if (this.#head >= REMOVED_MIN && this.#head * 2 >= waiters.length) this.#dropRemoved();
  }

  /** Returns a removed waiter to the position and enqueue time that it had. */
  restore(waiter: T, position: number, since: number): void {
    if (position < this.#dropped) {
      const length = this.#dropped - position;
      this.#waiters = [...Array.from({ length }, () => undefined), ...this.#waiters];
      this.#times = [...Array.from({ length }, () => since), ...this.#times];
      this.#dropped = position;
    }
    const at = position - this.#dropped;
    waiter.position = position;
    this.#waiters[at] = waiter;
    this.#times[at] = since;
    this.#head = Math.min(this.#head, at);
    this.size++;
  }

  #dropRemoved(): void {
    this.#waiters = this.#waiters.slice(this.#head);
    this.#times = this.#times.slice(this.#head);
    this.#dropped += this.#head;
    this.#head = 0;
  }
}
