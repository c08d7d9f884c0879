/**
 * Limits the large unnamed statements of clients that share connections. The protocol allows another
 * Bind at any time, but most drivers send a new Parse, so the text is usually garbage. Beyond the
 * limit, statements are discarded after a grace period, least recently used first.
 */

/** Per process. */
const BUDGET_BYTES = 16 * 2 ** 20;

export interface RetainedStatement {
  /** Returns false if the client may be about to use the statement. */
  tryDiscard(isExpired: boolean): boolean;
  /** Releases the connections that the client has kept, unless it must still keep them. */
  retryRelease(): void;
}

export class UnnamedBudget {
  readonly #bytesMax: number;
  /** Least recently used first. */
  readonly #entries = new Map<RetainedStatement, { size: number; expiresAt: number }>();
  readonly #waiting = new Set<RetainedStatement>();
  #bytes = 0;
  #now = 0;

  constructor(bytesMax = BUDGET_BYTES) {
    this.#bytesMax = bytesMax;
  }

  /** In ms. Advances only with `tick`, so a blocked event loop cannot use up a grace period. */
  get now(): number {
    return this.#now;
  }

  /** Adds the statement, or restarts its grace period. */
  retain(statement: RetainedStatement, size: number, graceMs: number): void {
    this.remove(statement);
    this.#entries.set(statement, { size, expiresAt: this.#now + graceMs });
    this.#bytes += size;
  }

  remove(statement: RetainedStatement): void {
    this.#bytes -= this.#entries.get(statement)?.size ?? 0;
    this.#entries.delete(statement);
  }

  /** Discards statements until the rest fit. Returns whether they do. */
  trim(): boolean {
    for (const [statement, { expiresAt }] of this.#entries) {
      if (this.#bytes <= this.#bytesMax) break;
      if (statement.tryDiscard(this.#now >= expiresAt)) this.remove(statement);
    }
    return this.#bytes <= this.#bytesMax;
  }

  has(statement: RetainedStatement): boolean {
    return this.#entries.has(statement);
  }

  /** Calls `retryRelease` at the next tick. */
  wait(statement: RetainedStatement): void {
    this.#waiting.add(statement);
  }

  tick(elapsedMs: number): void {
    this.#now += elapsedMs;
    this.trim();
    if (this.#waiting.size === 0) return;
    const waiting = [...this.#waiting];
    this.#waiting.clear();
    for (const statement of waiting) statement.retryRelease();
  }
}
