/**
 * A map with a limited size that removes entries which were not used recently. Entries are in a young and
 * an old generation. When the young one is full it becomes the old one, and the entries of the old one are
 * removed unless they were used since. Finding a young entry changes nothing, which is cheaper than keeping
 * a list in order of use.
 */

export class TwoGenerations<V> {
  readonly #countMax: number;
  readonly #weightMax: number;
  #young = new Map<string, V>();
  #old = new Map<string, V>();
  #youngWeight = 0;
  #oldWeight = 0;
  readonly #weigh: (key: string, value: V) => number;

  /** Both bounds hold for the two generations together. */
  constructor(options: {
    readonly countMax: number;
    readonly weightMax?: number;
    readonly weigh?: (key: string, value: V) => number;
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

  get(key: string): V | undefined {
    const young = this.#young.get(key);
    if (young !== undefined) return young;
    const old = this.#old.get(key);
    if (old !== undefined) this.set(key, old);
    return old;
  }

  set(key: string, value: V): void {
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

  delete(key: string): void {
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
