/** How long servers have recently taken for each read, without the network round trip. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";

/** The weight of a new sample in the moving average. */
const SMOOTHING = 1 / 8;

export class ReadDurations {
  /** Entries are evicted with the parser's cache. */
  readonly #means = new WeakMap<StatementAnalysis, { ms: number }>();

  record(read: StatementAnalysis, ms: number): void {
    const mean = this.#means.get(read);
    if (mean === undefined) this.#means.set(read, { ms });
    else mean.ms += (ms - mean.ms) * SMOOTHING;
  }

  /** Infinite for a new statement, which may be an expensive report. */
  meanMs(read: StatementAnalysis): number {
    return this.#means.get(read)?.ms ?? Number.POSITIVE_INFINITY;
  }
}
