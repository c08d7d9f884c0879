/**
 * The session pool. A set has one connection per usable node, and any session with the same startup
 * packet can acquire it.
 *
 * In Pgpool-II each child has a private pool, so `SHOW pool_pools` lists `max_pool` entries for
 * each of `num_init_children` processes. Here sets are shared, and SHOW lists each under the slot
 * that used it last.
 */

import type { BackendSet } from "../backend_set.ts";

export class Pool {
  readonly #slotCount: number;
  readonly #setsPerSlot: number;
  readonly #positions: (BackendSet | undefined)[];
  readonly #idle = new Map<string, BackendSet[]>();
  #size = 0;

  constructor(options: { readonly slotCount: number; readonly setsPerSlot: number }) {
    this.#slotCount = options.slotCount;
    this.#setsPerSlot = Math.max(1, options.setsPerSlot);
    this.#positions = new Array(this.#slotCount * this.#setsPerSlot).fill(undefined);
  }

  /** For SHOW pool_pools. */
  at(slot: number, poolId: number): BackendSet | undefined {
    return this.#positions[slot * this.#setsPerSlot + poolId];
  }

  get setsPerSlot(): number {
    return this.#setsPerSlot;
  }

  *idle(): Generator<BackendSet> {
    for (const set of this.#positions) if (set !== undefined && !set.inUse) yield set;
  }

  /** Counts idle and active sets. */
  get size(): number {
    return this.#size;
  }

  /** Acquires the most recently used idle set for `key` and moves it to `slot`. */
  acquire(key: string, slot: number, now: number): BackendSet | undefined {
    const sets = this.#idle.get(key);
    const set = sets?.pop();
    if (set === undefined) return undefined;
    if (sets?.length === 0) this.#idle.delete(key);
    set.inUse = true;
    set.useCount++;
    set.acquiredAt = now;
    this.#move(set, slot);
    return set;
  }

  /**
   * If `slot` is full, removes and returns its least recently used set, as Pgpool-II does. One is
   * always idle, since a slot serves one client at a time.
   */
  evictIfFull(slot: number): BackendSet | undefined {
    if (this.#freePosition(slot) >= 0) return undefined;
    const victim = this.#oldestIdle(slot);
    if (victim !== undefined) this.remove(victim);
    return victim;
  }

  add(set: BackendSet, slot: number): void {
    const position = this.#freePosition(slot);
    if (position < 0) return; // no free position, so the set is not pooled
    set.position = position;
    this.#positions[position] = set;
    this.#size++;
  }

  /** Returns a set to the pool after its session. False when it cannot be pooled. */
  release(set: BackendSet, now: number): boolean {
    set.inUse = false;
    set.releasedAt = now;
    if (set.position < 0) return false;
    const sets = this.#idle.get(set.identity.key);
    if (sets === undefined) this.#idle.set(set.identity.key, [set]);
    else sets.push(set);
    return true;
  }

  /** Removes a set, idle or in use. The caller closes it. */
  remove(set: BackendSet): void {
    if (set.position >= 0 && this.#positions[set.position] === set) {
      this.#positions[set.position] = undefined;
      this.#size--;
    }
    set.position = -1;
    const sets = this.#idle.get(set.identity.key);
    const index = sets?.indexOf(set) ?? -1;
    if (sets === undefined || index < 0) return;
    sets.splice(index, 1);
    if (sets.length === 0) this.#idle.delete(set.identity.key);
  }

  /** Removes and returns the idle sets for which `test` holds. */
  removeIdle(test: (set: BackendSet) => boolean): BackendSet[] {
    const removed = this.#positions.filter(
      (set): set is BackendSet => set !== undefined && !set.inUse && test(set),
    );
    for (const set of removed) this.remove(set);
    return removed;
  }

  /** Moves a slot's idle sets to `others`. Removes and returns those that do not fit. */
  vacate(slot: number, others: readonly { readonly index: number }[]): BackendSet[] {
    const hasFree = ({ index }: { readonly index: number }) => this.#freePosition(index) >= 0;
    return this.removeIdle((set) => {
      if (this.slotOf(set) !== slot) return false;
      const other = others.find(hasFree);
      if (other !== undefined) this.#move(set, other.index);
      return other === undefined;
    });
  }

  slotOf(set: BackendSet): number {
    return set.position < 0 ? -1 : Math.floor(set.position / this.#setsPerSlot);
  }

  #freePosition(slot: number): number {
    const first = slot * this.#setsPerSlot;
    for (let position = first; position < first + this.#setsPerSlot; position++) {
      if (this.#positions[position] === undefined) return position;
    }
    return -1;
  }

  #oldestIdle(slot: number): BackendSet | undefined {
    let oldest: BackendSet | undefined;
    const first = slot * this.#setsPerSlot;
    for (let position = first; position < first + this.#setsPerSlot; position++) {
      const set = this.#positions[position];
      if (set === undefined || set.inUse) continue;
      if (oldest === undefined || set.releasedAt < oldest.releasedAt) oldest = set;
    }
    return oldest;
  }

  /** Uses a free position, or swaps with the slot's least recently used set. */
  #move(set: BackendSet, slot: number): void {
    const from = set.position;
    if (Math.floor(from / this.#setsPerSlot) === slot) return;
    const free = this.#freePosition(slot);
    if (free >= 0) {
      this.#positions[from] = undefined;
      this.#positions[free] = set;
      set.position = free;
      return;
    }
    const other = this.#oldestIdle(slot);
    if (other === undefined) return;
    const to = other.position;
    this.#positions[from] = other;
    other.position = from;
    this.#positions[to] = set;
    set.position = to;
  }
}
