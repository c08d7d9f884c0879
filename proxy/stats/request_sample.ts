/**
 * Chooses the requests that are timed: all of them up to 500 a second, and about so many when there are more. The
 * distances between them vary, so that a client that repeats a transaction has each of its statements timed.
 */

const TIMED_PER_SECOND = 500;
/** The fractions of its multiples lie evenly between 0 and 1, and have no period. */
const GOLDEN_RATIO = (1 + Math.sqrt(5)) / 2;

export class RequestSample {
  /** The number of requests from the last timed one to the next, and how many of them are still to come. */
  #distance = 1;
  #left = 1;
  /** The requests of this second up to the last timed one, and those of the second before. */
  #count = 0;
  #countBefore = 0;
  #fraction = 0;

  /** How many requests the next one stands for; 0 when it is not timed. */
  weigh(): number {
    return --this.#left > 0 ? 0 : this.#chooseNext();
  }

  /** Returns the weight of the present request. */
  #chooseNext(): number {
    const weight = this.#distance;
    this.#count += weight;
    const mean = Math.max(1, Math.max(this.#count, this.#countBefore) / TIMED_PER_SECOND);
    this.#fraction = (this.#fraction + GOLDEN_RATIO) % 1;
    this.#distance = this.#left = 1 + Math.floor(this.#fraction * (2 * mean - 1));
    return weight;
  }

  /** Called once a second. */
  tick(): void {
    const untimed = this.#distance - this.#left;
    this.#countBefore = this.#count + untimed;
    this.#count = 0;
    // The next request may come much later, and must not stand for those of a busy time.
    this.#distance = this.#left = 1;
  }
}
