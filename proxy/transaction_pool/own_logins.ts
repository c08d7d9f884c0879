/** Counts the log-ins that have a connection beyond the limits of their pool, and lets further ones wait. */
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

  /** Resolves when one of them has ended. Another log-in may take its place first. */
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
