/**
 * Databases that an operator has paused or disabled with the console. New clients of a paused
 * database wait, and so do new transactions of its sessions. A disabled database refuses new
 * clients.
 */
import type { GateView } from "../../core/reports/view/view.ts";

export class Gate implements GateView {
  /** During SHUTDOWN WAIT_FOR_SERVERS, clients in session mode may go on despite a pause. */
  exemptsSessions = false;
  #isAllPaused = false;
  readonly #paused = new Set<string>();
  readonly #disabled = new Set<string>();
  #waiting: (() => void)[] = [];

  /** Cheap enough to read per chunk. */
  get isAnyPaused(): boolean {
    return this.#isAllPaused || this.#paused.size > 0;
  }

  get named(): readonly string[] {
    return [...this.#paused, ...this.#disabled];
  }

  get pausedByName(): readonly string[] {
    return [...this.#paused];
  }

  isPaused(database: string | undefined): boolean {
    return this.#isAllPaused || (database !== undefined && this.#paused.has(database));
  }

  isDisabled(database: string): boolean {
    return this.#disabled.has(database);
  }

  /** False when it is paused already. */
  pause(database: string | undefined): boolean {
    if (this.isPaused(database)) return false;
    if (database === undefined) this.#isAllPaused = true;
    else this.#paused.add(database);
    return true;
  }

  /** Undefined resumes all databases. False if none was paused. */
  resume(database: string | undefined): boolean {
    const wasPaused = database === undefined ? this.isAnyPaused : this.#paused.has(database);
    if (!wasPaused) return false;
    if (database === undefined) {
      this.#isAllPaused = false;
      this.#paused.clear();
    } else {
      this.#paused.delete(database);
    }
    for (const wake of this.#waiting.splice(0)) wake();
    return true;
  }

  /** Ends a global pause. Databases paused by name stay paused. */
  withdrawPause(): void {
    this.#isAllPaused = false;
    for (const wake of this.#waiting.splice(0)) wake();
  }

  disable(database: string): void {
    this.#disabled.add(database);
  }

  enable(database: string): void {
    this.#disabled.delete(database);
  }

  /** Resolves when the database is not paused; rejects with the signal's reason. */
  async untilResumed(database: string, signal: AbortSignal): Promise<void> {
    while (this.isPaused(database)) {
      signal.throwIfAborted();
      const { promise, resolve } = Promise.withResolvers<void>();
      this.#waiting.push(resolve);
      signal.addEventListener("abort", () => resolve(), { once: true });
      await promise;
    }
    signal.throwIfAborted();
  }
}
