/**
 * Measures how long statements wait for internal queries: catalog lookups, standby replay
 * positions, and waits until the primary shows what a standby has shown.
 */

import type { Clock } from "../../core/base/ports.ts";

export class InternalQueryWaits {
  /** Whether a statement is waiting now. */
  isWaiting = false;
  readonly #clock: Clock;
  #since = 0;
  /** The wait of the statement that is being routed. */
  #waited = 0;
  /** The wait of the statement that is being sent. */
  #sent = 0;

  constructor(clock: Clock) {
    this.#clock = clock;
  }

  begin(): void {
    this.isWaiting = true;
    this.#since = this.#clock();
  }

  end(): void {
    this.isWaiting = false;
    this.#waited += this.#clock() - this.#since;
  }

  /** The internal query failed, and so did the statement. */
  clear(): void {
    this.isWaiting = false;
    this.#waited = 0;
  }

  /** Called once the statement is routed, even if it gets an internal response. */
  statement(): void {
    this.isWaiting = false;
    this.#sent = this.#waited;
    this.#waited = 0;
  }

  /** Returns and clears the current statement's wait in milliseconds. */
  take(): number {
    const waited = this.#sent;
    this.#sent = 0;
    return waited;
  }
}
