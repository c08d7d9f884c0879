/**
 * Measures how long the statements of a session wait for pgpool's own queries: about the catalogs, about
 * the replay position of a standby, or for the primary to show what a standby has shown.
 */

import type { Clock } from "../../core/base/ports.ts";

export class QuestionWaits {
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
    this.#since = this.#clock();
  }

  end(): void {
    this.#waited += this.#clock() - this.#since;
  }

  /** The query has failed, and so has the statement. */
  forget(): void {
    this.#waited = 0;
  }

  /** The statement has been routed. pgpool may answer it itself. */
  statement(): void {
    this.#sent = this.#waited;
    this.#waited = 0;
  }

  /** How many milliseconds the present statement has waited. A second call returns 0. */
  take(): number {
    const waited = this.#sent;
    this.#sent = 0;
    return waited;
  }
}
