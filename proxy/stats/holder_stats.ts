/** The bounded store of connection time per holder of a full pool. */

import { NO_SOURCE } from "../../core/reports/view/holder.ts";
import { holderKey } from "../../core/reports/view/pool_holders.ts";
import type { PoolHolder } from "../../core/reports/view/view.ts";

/** Over all pools. */
export const SOURCES_MAX = 400;
/** Per minute. */
const DECAY = 0.9;
const SECONDS_MIN = 0.5;

export class HolderStats {
  readonly #holders = new Map<string, PoolHolder>();

  record(samples: readonly PoolHolder[]): void {
    for (const sample of samples) this.#add(sample);
    if (samples.length > 0 && this.#holders.size > SOURCES_MAX) this.#evict();
  }

  /** Called once a minute. */
  decay(): void {
    for (const [key, holder] of this.#holders) {
      const seconds = holder.seconds * DECAY;
      if (seconds < SECONDS_MIN) this.#holders.delete(key);
      else this.#holders.set(key, { ...holder, seconds });
    }
  }

  /** The longest time first. */
  view(): PoolHolder[] {
    return [...this.#holders.values()].sort((a, b) => b.seconds - a.seconds);
  }

  #add(holder: PoolHolder): void {
    const key = holderKey(holder);
    const seconds = holder.seconds + (this.#holders.get(key)?.seconds ?? 0);
    this.#holders.set(key, { ...holder, seconds });
  }

  /** An evicted source still counts for its state, so that the other shares stay correct. */
  #evict(): void {
    const sources = this.view().filter(({ pid }) => pid !== NO_SOURCE.pid);
    if (sources.length <= SOURCES_MAX) return;
    for (const source of sources.slice(SOURCES_MAX / 2)) {
      this.#holders.delete(holderKey(source));
      this.#add({ ...source, ...NO_SOURCE });
    }
  }
}
