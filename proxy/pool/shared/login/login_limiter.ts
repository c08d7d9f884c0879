/** Limits concurrent logins that use a connection outside the pool's limits. */
export class LoginLimiter {
  readonly #countMax: () => number;
  #count = 0;
  readonly #waiting: (() => void)[] = [];

  constructor(countMax: () => number) {
    this.#countMax = countMax;
  }

  get count(): number {
    return this.#count;
  }

  get isFull(): boolean {
    return this.#count >= this.#countMax();
  }

  /** Another login may get in first, so callers must check again. */
  async untilOneEnds(signal: AbortSignal): Promise<void> {
    await new Promise<void>((resolve) => this.#waiting.push(resolve));
    signal.throwIfAborted();
  }

  async run<T>(authenticator: () => Promise<T>): Promise<T> {
    this.#count++;
    try {
      return await authenticator();
    } finally {
      this.#count--;
      for (const wake of this.#waiting.splice(0)) wake();
    }
  }
}
