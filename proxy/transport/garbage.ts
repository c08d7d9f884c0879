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
/** With this many promoted bytes, memory matters more, and full GCs may take the larger share. */
const URGENT_BYTES = 24 * 2 ** 20;
const URGENT_TIME_SHARE_MAX = 0.33;

/** Chunks of this size belong to a bulk transfer, and may be queued long enough to be promoted. */
const BULK_CHUNK_SIZE = 32 * 1024;

/** GC entry points, which return the resulting heap size, and a millisecond clock. */
export interface Collector {
  collectYoung(): number;
  collectAll(): number;
  /** Like `collectAll`, and returns the free memory to the system. */
  releaseAll(): void;
  now(): number;
}

export class ChunkGarbage {
  readonly #collector: Collector;
  #youngBytes = 0;
  /** Since the last full GC. */
  #minHeapSize = Number.POSITIVE_INFINITY;
  #lastFullGc = { startedAt: 0, durationMs: 0 };
  /** An estimate of old garbage. The heap size does not show that objects have died. */
  #releasedBytes = 0;
  /** Since the last full GC. */
  #discardedBytes = 0;

  constructor(collector: Collector) {
    this.#collector = collector;
  }

  count(size: number): void {
    const wasScheduled = this.#youngBytes >= YOUNG_BYTES_MAX;
    this.#youngBytes += size;
    if (size >= BULK_CHUNK_SIZE) this.#releasedBytes += size;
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
    const promoted = heapSize - this.#minHeapSize;
    const share = promoted < URGENT_BYTES ? TIME_SHARE_MAX : URGENT_TIME_SHARE_MAX;
    const last = this.#lastFullGc;
    const isDue =
      promoted >= OLD_BYTES_MAX && startedAt >= last.startedAt + last.durationMs / share;
    if (!isDue && this.#discardedBytes < URGENT_BYTES) return;
    this.#discardedBytes = 0;
    this.#minHeapSize = collector.collectAll();
    this.#lastFullGc = { startedAt, durationMs: collector.now() - startedAt };
  }

  countReleased(size: number): void {
    this.#releasedBytes += size;
  }

  /** Like `countReleased`, but the memory is needed again at once, so time is no limit. */
  countDiscarded(size: number): void {
    this.#discardedBytes += size;
    this.count(size);
  }

  /** Runs a full GC if enough was released. After a load, no allocation would trigger one. */
  reclaim(): void {
    if (this.#releasedBytes < OLD_BYTES_MAX) return;
    this.#releasedBytes = 0;
    this.#collector.releaseAll();
  }
}

/** Bun only. A static import would fail under Deno. */
const engine: Partial<typeof import("bun:jsc")> | undefined =
  typeof Bun === "undefined" ? undefined : process.getBuiltinModule("bun:jsc");
const garbage = new ChunkGarbage({
  collectYoung: () => engine?.edenGC?.() ?? 0,
  collectAll: () => engine?.fullGC?.() ?? 0,
  releaseAll: () => engine && Bun.gc(true),
  now: () => performance.now(),
});

export function collectGarbage(): void {
  garbage.collect();
}

/** Call periodically. */
export function reclaimMemory(): void {
  garbage.reclaim();
}

/** Records that long-lived objects of about this size are no longer referenced. */
export function countReleased(size: number): void {
  garbage.countReleased(size);
}

/** Records that long-lived objects of about this size were dropped to make room for others. */
export function countDiscarded(size: number): void {
  garbage.countDiscarded(size);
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
