/** Virtual time. */

type Pending = { readonly at: number; readonly order: number; readonly act: () => void };

/** The tasks in the order of their time, then of their creation: a binary heap. */
export class VirtualTime {
  now = 0;
  #order = 0;
  readonly #heap: Pending[] = [];

  after(ms: number, act: () => void): void {
    const pending = { at: this.now + Math.max(0, ms), order: this.#order++, act };
    const heap = this.#heap;
    let at = heap.push(pending) - 1;
    while (at > 0) {
      const parent = (at - 1) >> 1;
      const above = heap[parent];
      if (above === undefined || !isBefore(pending, above)) break;
      heap[at] = above;
      at = parent;
    }
    heap[at] = pending;
  }

  /** Runs all tasks up to that time, and `each` after each one. */
  run(until: number, each: () => void): void {
    for (
      let pending = this.#heap[0];
      pending !== undefined && pending.at <= until;
      pending = this.#heap[0]
    ) {
      this.#pop();
      this.now = pending.at;
      pending.act();
      each();
    }
    this.now = until;
  }

  #pop(): void {
    const heap = this.#heap;
    const last = heap.pop();
    if (last === undefined || heap.length === 0) return;
    let at = 0;
    for (;;) {
      const left = 2 * at + 1;
      const [a, b] = [heap[left], heap[left + 1]];
      if (a === undefined) break;
      const isRight = b !== undefined && isBefore(b, a);
      const child = isRight ? b : a;
      if (!isBefore(child, last)) break;
      heap[at] = child;
      at = isRight ? left + 1 : left;
    }
    heap[at] = last;
  }
}

const isBefore = (a: Pending, b: Pending): boolean =>
  a.at < b.at || (a.at === b.at && a.order < b.order);
