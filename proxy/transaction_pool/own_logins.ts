/** Limits concurrent logins that use a connection outside the pool's limits. */
export class OwnLogins {
  readonly #countMax: () => number;
  #count = 0;
  readonly #waiting: (() => void)[] = [];

  constructor(countMax: () => number) {
    this.#countMax = countMax;
  }

  get count(): number {
    return this.#count;
  }

  get areTooMany(): boolean {
    return this.#count >= this.#countMax();
  }

  /** Another login may get in first, so callers must check again. */
  async untilOneEnds(signal: AbortSignal): Promise<void> {
    await new Promise<void>((resolve) => this.#waiting.push(resolve));
    signal.throwIfAborted();
  }

  async during<T>(logIn: () => Promise<T>): Promise<T> {
    this.#count++;
    try {
      return await logIn();
    } finally {
      this.#count--;
      for (const wake of this.#waiting.splice(0)) wake();
    }
  }
}
