/**
 * Lets concurrent logins share an access check. A login joins only a check that has not reached the
 * server, so it sees every change that was committed before it arrived.
 */
import { withTimeoutOr } from "../../../../core/base/timer.ts";

/** A check on a hung connection delays the next one by no more than this. */
const EXCLUSIVE_MS = 1000;

export class CheckBatcher<T> {
  #open: Promise<T> | undefined;
  #running: Promise<T> | undefined;

  /** Runs `check` unless a batch is open. It must call `closeBatch` before it contacts the server. */
  join(check: (closeBatch: () => void) => Promise<T>): Promise<T> {
    if (this.#open !== undefined) return this.#open;
    const closeBatch = () => {
      if (this.#open !== batch) return;
      this.#open = undefined;
      this.#running = batch;
    };
    const batch: Promise<T> = this.#awaitRunning()
      .then(() => check(closeBatch))
      .finally(() => {
        closeBatch();
        if (this.#running === batch) this.#running = undefined;
      });
    this.#open = batch;
    return batch;
  }

  async #awaitRunning(): Promise<void> {
    if (this.#running !== undefined)
      await withTimeoutOr(Promise.allSettled([this.#running]), EXCLUSIVE_MS, undefined);
  }
}
