/**
 * Forces GC each time the client count grows by `STEP`. A login allocates several times what a
 * session retains, and a late GC would leave a fragmented heap that cannot be returned to the OS.
 */
import { collectGarbage } from "../transport/garbage.ts";

const STEP = 128;

export class ClientGrowth {
  readonly #collect: () => void;
  #limit = STEP;

  constructor(collect: () => void = collectGarbage) {
    this.#collect = collect;
  }

  onClientAdded(count: number): void {
    if (count < this.#limit) return;
    this.#limit = count + STEP;
    this.#collect();
  }

  /** Called once a second, to account for disconnects. */
  tick(count: number): void {
    this.#limit = Math.min(this.#limit, count + STEP);
  }
}
