/**
 * Bounds the memory of chunks that nobody uses any more. The engine's heap counts the SQL parser's memory, so
 * by itself it may collect only after a hundred megabytes, which a transfer allocates in less than a second.
 */

/** Young garbage is collected when chunks of this many bytes were allocated. That takes about 2 ms. */
const YOUNG_BYTES_MAX = 8 * 2 ** 20;
/** Chunks that are in use during such a collection become old. All is collected when so many bytes have. */
const OLD_BYTES_MAX = 8 * 2 ** 20;
/** Collecting all takes long with thousands of clients, so it gets at most this share of the time. */
const TIME_SHARE_MAX = 0.05;

/** The engine's collections, which return the size of the heap afterwards, and a clock in milliseconds. */
export interface Collector {
  collectYoung(): number;
  collectAll(): number;
  now(): number;
}

export class ChunkGarbage {
  readonly #collector: Collector;
  #youngBytes = 0;
  /** The least size of the heap since all was collected. */
  #leastHeapSize = Number.POSITIVE_INFINITY;
  #mayCollectAllAt = 0;

  constructor(collector: Collector) {
    this.#collector = collector;
  }

  count(size: number): void {
    const wasDue = this.#youngBytes >= YOUNG_BYTES_MAX;
    this.#youngBytes += size;
    // The present chunk would survive a collection before its handler has returned.
    if (!wasDue && this.#youngBytes >= YOUNG_BYTES_MAX) queueMicrotask(() => this.collect());
  }

  /** Collects the young garbage, and all garbage when much has survived. */
  collect(): void {
    const collector = this.#collector;
    this.#youngBytes = 0;
    const heapSize = collector.collectYoung();
    this.#leastHeapSize = Math.min(this.#leastHeapSize, heapSize);
    const began = collector.now();
    if (heapSize - this.#leastHeapSize < OLD_BYTES_MAX || began < this.#mayCollectAllAt) return;
    this.#leastHeapSize = collector.collectAll();
    this.#mayCollectAllAt = began + (collector.now() - began) / TIME_SHARE_MAX;
  }
}

/** Only Bun has this module. An import of it would keep pgpool from starting under Deno. */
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

/** A chunk of this size was allocated, and will soon be garbage. */
export function countGarbage(size: number): void {
  garbage.count(size);
}

/** Copies a chunk that must wait for a short time. A Buffer of Node's transport is not lent, and is not copied. */
export function copyOfChunk(chunk: Uint8Array): Uint8Array {
  countGarbage(chunk.length);
  return chunk.slice();
}
