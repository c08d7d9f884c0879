/**
 * Samples up to about 500 requests per second for timing. The interval varies to avoid aliasing
 * with a repeated transaction.
 */

const TIMED_PER_SECOND = 500;
/** The fractional parts of its multiples are evenly distributed and aperiodic. */
const GOLDEN_RATIO = (1 + Math.sqrt(5)) / 2;

export class RequestSample {
  /** The current sampling interval in requests, and how many remain. */
  #interval = 1;
  #remaining = 1;
  /** Requests in this second up to the last sample, and in the previous second. */
  #count = 0;
  #countBefore = 0;
  #fraction = 0;

  /** The next request's sample weight; 0 if it is not sampled. */
  nextWeight(): number {
    return --this.#remaining > 0 ? 0 : this.#chooseNext();
  }

  /** Returns the current request's weight. */
  #chooseNext(): number {
    const weight = this.#interval;
    this.#count += weight;
    const mean = Math.max(1, Math.max(this.#count, this.#countBefore) / TIMED_PER_SECOND);
    this.#fraction = (this.#fraction + GOLDEN_RATIO) % 1;
    this.#interval = this.#remaining = 1 + Math.floor(this.#fraction * (2 * mean - 1));
    return weight;
  }

  /** Called once a second. */
  tick(): void {
    const untimed = this.#interval - this.#remaining;
    this.#countBefore = this.#count + untimed;
    this.#count = 0;
    // The next request may come much later and must not carry a busy period's weight.
    this.#interval = this.#remaining = 1;
  }
}
