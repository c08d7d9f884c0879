/**
 * A queue that stores its first item inline, since there is usually only one. The rest are in a
 * ring buffer that doubles when full; otherwise `push` and `shift` do not allocate.
 */
export class Ring<T> {
  #first: T | undefined;
  #size = 0;
  #others: (T | undefined)[] | undefined;
  /** The position of the second item. */
  #head = 0;

  get size(): number {
    return this.#size;
  }

  peek(): T | undefined {
    return this.#first;
  }

  at(index: number): T | undefined {
    if (index === 0) return this.#first;
    const others = this.#others;
    if (index >= this.#size || others === undefined) return undefined;
    return others[(this.#head + index - 1) & (others.length - 1)];
  }

  /** Allocates an iterator, so hot paths use `at`. */
  *[Symbol.iterator](): Generator<T> {
    for (let i = 0; i < this.#size; i++) yield this.at(i) as T;
  }

  push(item: T): void {
    const index = this.#size++;
    if (index === 0) this.#first = item;
    else this.#pushOther(item, index - 1);
  }

  /** `count` excludes the first item. */
  #pushOther(item: T, count: number): void {
    let others = this.#others;
    if (others === undefined || count === others.length) {
      others = this.#grown(others, count);
      this.#others = others;
      this.#head = 0;
    }
    others[(this.#head + count) & (others.length - 1)] = item;
  }

  #grown(others: readonly (T | undefined)[] = [], count: number): (T | undefined)[] {
    const grown = new Array<T | undefined>(Math.max(4, count * 2)).fill(undefined);
    for (let i = 0; i < count; i++) grown[i] = others[(this.#head + i) & (count - 1)];
    return grown;
  }

  shift(): T | undefined {
    if (this.#size === 0) return undefined;
    const item = this.#first;
    this.#size--;
    this.#first = this.#size === 0 ? undefined : this.#shiftOther();
    return item;
  }

  #shiftOther(): T | undefined {
    const others = this.#others;
    const item = others?.[this.#head];
    if (others === undefined) return item;
    others[this.#head] = undefined;
    this.#head = (this.#head + 1) & (others.length - 1);
    return item;
  }
}
