/**
 * A bounded, approximate LRU cache with two generations. When the young one fills, it replaces the
 * old one; a hit in the old one promotes the entry. A young hit needs no bookkeeping, unlike an LRU
 * list.
 */

export class GenerationalCache<V, K = string> {
  readonly #countMax: number;
  readonly #weightMax: number;
  #young = new Map<K, V>();
  #old = new Map<K, V>();
  #youngWeight = 0;
  #oldWeight = 0;
  readonly #weigh: (key: K, value: V) => number;

  /** Both bounds hold for the two generations together. */
  constructor(options: {
    readonly countMax: number;
    readonly weightMax?: number;
    readonly weigh?: (key: K, value: V) => number;
  }) {
    this.#countMax = Math.max(1, Math.floor(options.countMax / 2));
    this.#weightMax = (options.weightMax ?? Number.POSITIVE_INFINITY) / 2;
    this.#weigh = options.weigh ?? (() => 0);
  }

  /** The number of entries. */
  get size(): number {
    return this.#young.size + this.#old.size;
  }

  get weight(): number {
    return this.#youngWeight + this.#oldWeight;
  }

  get(key: K): V | undefined {
    const young = this.#young.get(key);
    if (young !== undefined) return young;
    const old = this.#old.get(key);
    if (old !== undefined) this.set(key, old);
    return old;
  }

  set(key: K, value: V): void {
    this.delete(key);
    const weight = this.#weigh(key, value);
    if (weight > this.#weightMax) return;
    const full = this.#young.size >= this.#countMax || this.#youngWeight + weight > this.#weightMax;
    if (full) {
      this.#old = this.#young;
      this.#oldWeight = this.#youngWeight;
      this.#young = new Map();
      this.#youngWeight = 0;
    }
    this.#young.set(key, value);
    this.#youngWeight += weight;
  }

  delete(key: K): void {
    const young = this.#young.get(key);
    if (young !== undefined) {
      this.#young.delete(key);
      this.#youngWeight -= this.#weigh(key, young);
      return;
    }
    const old = this.#old.get(key);
    if (old === undefined) return;
    this.#old.delete(key);
    this.#oldWeight -= this.#weigh(key, old);
  }

  clear(): void {
    this.#young = new Map();
    this.#old = new Map();
    this.#youngWeight = 0;
    this.#oldWeight = 0;
  }
}
