/**
 * In-memory result store, bounded by size and count. table_versions.ts handles invalidation.
 *
 * Eviction uses clock sweep, so results that are used only once evict only each other.
 */

import type { Clock } from "../../core/base/ports.ts";

/** The results for one database and one set of settings and privileges, by the text of the statement. */
export class ResultSpace {
  /** Its unique name. */
  readonly path: string;
  /** Identifies it in its database. */
  readonly settings: string;
  readonly results = new Map<string, CachedResult>();
  /** Whether a result was stored in memcached. */
  used = false;

  constructor(database: string, settings: string) {
    this.path = `${database}\0${settings}`;
    this.settings = settings;
  }
}

/** A table or database on which results depend. */
export class Dependency {
  /** The results in any order. Each one stores its index. */
  readonly results: CachedResult[] = [];
}

export class CachedResult {
  readonly space: ResultSpace;
  readonly key: string;
  /** The messages for the client, ending with ReadyForQuery. They must not be modified. */
  readonly bytes: Uint8Array;
  readonly dependencies: readonly Dependency[];
  /** Milliseconds of the store's clock. */
  readonly expiresAt: number;
  /** Its index among the results of each dependency. */
  readonly positions: number[] = [];
  used = false;
  next: CachedResult = this;
  previous: CachedResult = this;

  constructor(options: {
    readonly space: ResultSpace;
    readonly key: string;
    readonly bytes: Uint8Array;
    readonly dependencies: readonly Dependency[];
    readonly expiresAt: number;
  }) {
    this.space = options.space;
    this.key = options.key;
    this.bytes = options.bytes;
    this.dependencies = options.dependencies;
    this.expiresAt = options.expiresAt;
  }

  /** Approximate memory use: the result, the UTF-16 key and a fixed overhead. */
  get size(): number {
    return this.bytes.length + 2 * this.key.length + OVERHEAD;
  }
}

const OVERHEAD = 450;

type StoreCounters = {
  added: number;
  evicted: number;
  expired: number;
};

export class ResultStore {
  readonly #bytesMax: number;
  readonly #countMax: number;
  readonly counters: StoreCounters = { added: 0, evicted: 0, expired: 0 };
  #bytes = 0;
  #count = 0;
  /** The size of the results alone, for SHOW pool_cache. */
  #resultBytes = 0;
  /**
   * The next result that the clock algorithm examines. New ones are inserted just before it, and so come
   * last.
   */
  #hand: CachedResult | undefined;

  constructor(options: { readonly bytesMax: number; readonly countMax: number }) {
    this.#bytesMax = options.bytesMax;
    this.#countMax = Math.max(1, options.countMax);
  }

  get bytes(): number {
    return this.#bytes;
  }
  get resultBytes(): number {
    return this.#resultBytes;
  }
  get count(): number {
    return this.#count;
  }

  /** `clock` must be monotonic, in milliseconds. */
  find(space: ResultSpace, key: string, clock: Clock): CachedResult | undefined {
    const result = space.results.get(key);
    if (result === undefined) return undefined;
    const { expiresAt } = result;
    if (expiresAt !== Number.POSITIVE_INFINITY && clock() >= expiresAt) {
      this.counters.expired++;
      this.remove(result);
      return undefined;
    }
    result.used = true;
    return result;
  }

  /** Adds a result, and replaces an older one with the same key. False when it is too large. */
  add(result: CachedResult): boolean {
    const { size } = result;
    if (size > this.#bytesMax) return false;
    const older = result.space.results.get(result.key);
    if (older !== undefined) this.remove(older);
    while (this.#bytes + size > this.#bytesMax || this.#count >= this.#countMax) this.#evict();
    this.#link(result);
    result.space.results.set(result.key, result);
    for (const { results } of result.dependencies) result.positions.push(results.push(result) - 1);
    this.#bytes += size;
    this.#resultBytes += result.bytes.length;
    this.#count++;
    this.counters.added++;
    return true;
  }

  remove(result: CachedResult): void {
    const { space, key } = result;
    if (space.results.get(key) !== result) return;
    space.results.delete(key);
    for (let i = 0; i < result.dependencies.length; i++) removeFromDependency(result, i);
    this.#unlink(result);
    this.#bytes -= result.size;
    this.#resultBytes -= result.bytes.length;
    this.#count--;
  }

  /** Returns how many results were removed. */
  removeAllOf({ results }: Dependency): number {
    const { length } = results;
    for (let i = length - 1; i >= 0; i--) this.remove(results[i] as CachedResult);
    return length;
  }

  /** Removes all results of these spaces. */
  removeSpaces(spaces: Iterable<ResultSpace>): number {
    let count = 0;
    for (const { results } of spaces) {
      count += results.size;
      for (const result of results.values()) this.remove(result);
    }
    return count;
  }

  #evict(): void {
    for (let result = this.#hand; result !== undefined; result = this.#hand) {
      if (!result.used) {
        this.counters.evicted++;
        this.remove(result);
        return;
      }
      result.used = false;
      this.#hand = result.next;
    }
  }

  #link(result: CachedResult): void {
    const hand = this.#hand;
    if (hand === undefined) {
      this.#hand = result;
      return;
    }
    result.previous = hand.previous;
    result.next = hand;
    hand.previous.next = result;
    hand.previous = result;
  }

  #unlink(result: CachedResult): void {
    if (this.#hand === result) this.#hand = result.next === result ? undefined : result.next;
    result.previous.next = result.next;
    result.next.previous = result.previous;
    result.next = result;
    result.previous = result;
  }
}

/** Removes the result from the list of a dependency. The last result takes its index. */
function removeFromDependency(result: CachedResult, index: number): void {
  const dependency = result.dependencies[index] as Dependency;
  const position = result.positions[index] as number;
  const last = dependency.results.pop();
  if (last === undefined || last === result) return;
  dependency.results[position] = last;
  last.positions[last.dependencies.indexOf(dependency)] = position;
}
