/**
 * Those who wait for a connection, in the order in which they came. With many clients nearly every query
 * passes through it. A Map would hash each of them twice, and skip all removed entries to find the first.
 */

export interface Waiter {
  /** Its position among all who have ever waited. Only the queue uses it. */
  position?: number;
}

/** Removed entries at the beginning are dropped when there are at least so many. */
const REMOVED_MIN = 1024;

export class WaitQueue<T extends Waiter> {
  /** Those who have left are undefined. The entry at `#head` is not, unless the queue is empty. */
  #waiters: (T | undefined)[] = [];
  /** When each of them came. */
  #times: number[] = [];
  #head = 0;
  /** The position of the entry at index 0. */
  #dropped = 0;
  size = 0;

  get first(): T | undefined {
    return this.size === 0 ? undefined : this.#waiters[this.#head];
  }

  /** When the first one came. */
  get since(): number | undefined {
    return this.size === 0 ? undefined : this.#times[this.#head];
  }

  /** Returns all who wait now. */
  all(): T[] {
    return this.#waiters.filter((waiter) => waiter !== undefined);
  }

  add(waiter: T, now: number): void {
    waiter.position = this.#dropped + this.#waiters.length;
    this.#waiters.push(waiter);
    this.#times.push(now);
    this.size++;
  }

  /** Does nothing for one who is not waiting. */
  remove(waiter: T): void {
    const waiters = this.#waiters;
    const at = (waiter.position ?? -1) - this.#dropped;
    if (at < 0 || waiters[at] !== waiter) return;
    waiters[at] = undefined;
    this.size--;
    while (this.#head < waiters.length && waiters[this.#head] === undefined) this.#head++;
    if (this.#head >= REMOVED_MIN && this.#head * 2 >= waiters.length) this.#dropRemoved();
  }

  #dropRemoved(): void {
    this.#waiters = this.#waiters.slice(this.#head);
    this.#times = this.#times.slice(this.#head);
    this.#dropped += this.#head;
    this.#head = 0;
  }
}
