/**
 * Triggers GC to bound the memory held by dead chunks. The JS heap size includes the SQL parser's
 * memory, so the engine may otherwise wait for 100 MB of garbage, which a bulk transfer allocates
 * in under a second.
 */

/** Allocated bytes that trigger a minor GC, which takes about 2 ms. */
const YOUNG_BYTES_MAX = 8 * 2 ** 20;
/** Chunks that survive a minor GC are promoted. This many promoted bytes trigger a full GC. */
const OLD_BYTES_MAX = 8 * 2 ** 20;
/** Maximum share of time for full GCs, which are slow with thousands of clients. */
const TIME_SHARE_MAX = 0.05;

/** GC entry points, which return the resulting heap size, and a millisecond clock. */
export interface Collector {
  collectYoung(): number;
  collectAll(): number;
  now(): number;
}

export class ChunkGarbage {
  readonly #collector: Collector;
  #youngBytes = 0;
  /** Since the last full GC. */
  #minHeapSize = Number.POSITIVE_INFINITY;
  #nextFullGcAt = 0;

  constructor(collector: Collector) {
    this.#collector = collector;
  }

  count(size: number): void {
    const wasScheduled = this.#youngBytes >= YOUNG_BYTES_MAX;
    this.#youngBytes += size;
    // Deferred, because the current chunk is live until its handler returns.
    if (!wasScheduled && this.#youngBytes >= YOUNG_BYTES_MAX) queueMicrotask(() => this.collect());
  }

  /** Runs a minor GC, then a full GC if too much has survived. */
  collect(): void {
    const collector = this.#collector;
    this.#youngBytes = 0;
    const heapSize = collector.collectYoung();
    this.#minHeapSize = Math.min(this.#minHeapSize, heapSize);
    const startedAt = collector.now();
    if (heapSize - this.#minHeapSize < OLD_BYTES_MAX || startedAt < this.#nextFullGcAt) return;
    this.#minHeapSize = collector.collectAll();
    this.#nextFullGcAt = startedAt + (collector.now() - startedAt) / TIME_SHARE_MAX;
  }
}

/** Bun only. A static import would fail under Deno. */
const engine: Partial<typeof import("bun:jsc")> | undefined =
  typeof Bun === "undefined" ? undefined : process.getBuiltinModule("bun:jsc");
const garbage = new ChunkGarbage({
  collectYoung: () => engine?.edenGC?.() ?? 0,
  collectAll: () => engine?.fullGC?.() ?? 0,
  now: () => performance.now(),
});

export function collectGarbage(): void {
  garbage.collect();
}

/** Records the allocation of a short-lived chunk. */
export function countGarbage(size: number): void {
  garbage.count(size);
}

/**
 * Copies a chunk for short-term queuing. A Node Buffer is not borrowed, and its `slice` does not
 * copy.
 */
export function copyOfChunk(chunk: Uint8Array): Uint8Array {
  countGarbage(chunk.length);
  return chunk.slice();
}
