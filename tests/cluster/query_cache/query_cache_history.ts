/**
 * Checks the results of concurrent writers and readers. The counter of each key only grows. So a read after
 * an acknowledged commit must return at least its value, and no read of a session may return less than an
 * earlier one.
 */

export type Read = {
  readonly session: string;
  readonly key: number;
  readonly value: number;
  readonly sentAt: number;
};

export class History {
  /** By key: the acknowledged values with their times, in order of time. */
  readonly #acknowledged = new Map<number, { readonly value: number; readonly at: number }[]>();
  readonly #reads: Read[] = [];

  acknowledge(key: number, value: number, at: number): void {
    const known = this.#acknowledged.get(key) ?? [];
    known.push({ value, at });
    this.#acknowledged.set(key, known);
  }

  read(read: Read): void {
    this.#reads.push(read);
  }

  get reads(): number {
    return this.#reads.length;
  }
  get writes(): number {
    return [...this.#acknowledged.values()].reduce((sum, each) => sum + each.length, 0);
  }

  /** The reads that have returned less than a value that was acknowledged before they were sent. */
  staleReads(): string[] {
    return this.#reads.flatMap(({ session, key, value, sentAt }) => {
      const before = (this.#acknowledged.get(key) ?? []).filter(({ at }) => at < sentAt);
      const least = Math.max(0, ...before.map((each) => each.value));
      if (value >= least) return [];
      return [`${session} read ${value} of key ${key}, of which ${least} had been acknowledged`];
    });
  }

  /** The reads that have returned less than an earlier one of the same session. */
  undone(): string[] {
    const last = new Map<string, number>();
    return this.#reads.flatMap(({ session, key, value }) => {
      const name = `${session} ${key}`;
      const before = last.get(name) ?? 0;
      last.set(name, value);
      return value >= before ? [] : [`${session} read ${value} of key ${key} after ${before}`];
    });
  }
}
