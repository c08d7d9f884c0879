/**
 * Collects garbage each time the number of clients has grown by `STEP`. A log-in leaves several
 * times as much garbage as a session keeps. The engine collects it late, and then the objects of the
 * sessions lie far apart in memory that cannot be given back.
 */
import { collectGarbage } from "../transport/garbage.ts";

const STEP = 128;

export class ClientGrowth {
  readonly #collect: () => void;
  #limit = STEP;

  constructor(collect: () => void = collectGarbage) {
    this.#collect = collect;
  }

  /** There is a new client. */
  grown(count: number): void {
    if (count < this.#limit) return;
    this.#limit = count + STEP;
    this.#collect();
  }

  /** Call this once a second, as clients disconnect too. */
  tick(count: number): void {
    this.#limit = Math.min(this.#limit, count + STEP);
  }
}
