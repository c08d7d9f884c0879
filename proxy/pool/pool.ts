/**
 * The session pool. A set has one connection per usable node, and any session with the same startup
 * packet can acquire it.
 *
 * In Pgpool-II each child has a private pool, so `SHOW pool_pools` lists `max_pool` entries for
 * each of `num_init_children` processes. Here sets are shared, and SHOW lists each under the slot
 * that used it last.
 */
import type { BackendSecret } from "../../core/auth/dialogue.ts";
import { type ClusterState, isLive, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { Backend, SetDemand } from "../backend/backend.ts";
import type { OpenedAs } from "./kept_access.ts";

type SetIdentity = {
  /** The startup packet as text, with parameters sorted by name. */
  readonly key: string;
  readonly user: string;
  readonly database: string;
  readonly major: number;
  readonly minor: number;
};

export class BackendSet {
  readonly identity: SetIdentity;
  readonly #backends: (Backend | undefined)[];
  readonly demand: SetDemand;
  /** The password or key that opened the connections. The next client is checked against it. */
  readonly secret: BackendSecret | undefined;
  /** Undefined if the set is not reusable. */
  readonly openedAs: OpenedAs | undefined;
  /** Prevents reuse when a new connection would differ, as after ALTER ROLE. */
  isOutdated = false;
  /** Milliseconds since the epoch. */
  readonly openedAt: number;
  /** How many sessions have used it, this one included. */
  useCount = 1;
  inUse = true;
  releasedAt = 0;
  /** It has been idle for server_check_delay. */
  needsCheck = false;
  takenAt: number;
  /** slot × max_pool + pool id. */
  place = -1;

  constructor(options: {
    readonly identity: SetIdentity;
    readonly backends: readonly (Backend | undefined)[];
    readonly demand: SetDemand;
    readonly secret: BackendSecret | undefined;
    readonly openedAs: OpenedAs | undefined;
    readonly now: number;
  }) {
    this.identity = options.identity;
    this.#backends = [...options.backends];
    this.demand = options.demand;
    this.secret = options.secret;
    this.openedAs = options.openedAs;
    this.openedAt = options.now;
    this.takenAt = options.now;
  }

  /** By node id; undefined where the node was down when the set was opened. */
  get backends(): readonly (Backend | undefined)[] {
    return this.#backends;
  }

  get isRetired(): boolean {
    return this.#backends.some((backend) => backend?.isRetired);
  }

  get hasOtherUser(): boolean {
    return this.#backends.some((backend) => backend?.hasOtherUser);
  }

  /** Replaces a connection that was lost. */
  replace(backend: Backend): void {
    const before = this.#backends[backend.node];
    if (before !== backend) before?.close();
    this.#backends[backend.node] = backend;
  }

  /** Closes all connections with a Terminate message. */
  close(): void {
    for (const backend of this.backends) backend?.close();
  }
}

/**
 * Whether the set is connected to exactly the live nodes; a detached server may be about to stop.
 * Slow standbys, which logins skip, may be missing.
 */
export function isComplete(
  backends: readonly (Pick<Backend, "closed"> | undefined)[],
  state: ClusterState,
  isDoubtful: (node: NodeId) => boolean,
): boolean {
  const isRaw = state.mode === "raw";
  const primary = primaryOrMain(state);
  for (const node of state.nodes) {
    const { id } = node;
    const backend = backends[id];
    const isOpen = backend !== undefined && !backend.closed;
    if (isOpen === isLive(node)) continue;
    if (isOpen) return false;
    const mayLack = isRaw ? id !== primary : backend === undefined && isDoubtful(id);
    if (!mayLack) return false;
  }
  return true;
}

export class Pool {
  readonly #slotCount: number;
  readonly #placesPerSlot: number;
  readonly #places: (BackendSet | undefined)[];
  readonly #idle = new Map<string, BackendSet[]>();
  #size = 0;

  constructor(options: { readonly slotCount: number; readonly placesPerSlot: number }) {
    this.#slotCount = options.slotCount;
    this.#placesPerSlot = Math.max(1, options.placesPerSlot);
    this.#places = new Array(this.#slotCount * this.#placesPerSlot).fill(undefined);
  }

  /** For SHOW pool_pools. */
  at(slot: number, poolId: number): BackendSet | undefined {
    return this.#places[slot * this.#placesPerSlot + poolId];
  }

  get placesPerSlot(): number {
    return this.#placesPerSlot;
  }

  *idle(): Generator<BackendSet> {
    for (const set of this.#places) if (set !== undefined && !set.inUse) yield set;
  }

  /** Counts idle and active sets. */
  get size(): number {
    return this.#size;
  }

  /** The set that `acquire` would return. */
  next(key: string): BackendSet | undefined {
    return this.#idle.get(key)?.at(-1);
  }

  /** Acquires the most recently used idle set for `key` and moves it to `slot`. */
  take(key: string, slot: number, now: number): BackendSet | undefined {
    const sets = this.#idle.get(key);
    const set = sets?.pop();
    if (set === undefined) return undefined;
    if (sets?.length === 0) this.#idle.delete(key);
    set.inUse = true;
    set.useCount++;
    set.takenAt = now;
    this.#move(set, slot);
    return set;
  }

  /**
   * If `slot` is full, removes and returns its least recently used set, as Pgpool-II does. One is
   * always idle, since a slot serves one client at a time.
   */
  makeRoom(slot: number): BackendSet | undefined {
    if (this.#freePlace(slot) >= 0) return undefined;
    const victim = this.#oldestIdle(slot);
    if (victim !== undefined) this.remove(victim);
    return victim;
  }

  add(set: BackendSet, slot: number): void {
    const place = this.#freePlace(slot);
    if (place < 0) return; // no free position, so the set is not pooled
    set.place = place;
    this.#places[place] = set;
    this.#size++;
  }

  /** Returns a set to the pool after its session. False when it cannot be pooled. */
  release(set: BackendSet, now: number): boolean {
    set.inUse = false;
    set.releasedAt = now;
    if (set.place < 0) return false;
    const sets = this.#idle.get(set.identity.key);
    if (sets === undefined) this.#idle.set(set.identity.key, [set]);
    else sets.push(set);
    return true;
  }

  /** Removes a set, idle or in use. The caller closes it. */
  remove(set: BackendSet): void {
    if (set.place >= 0 && this.#places[set.place] === set) {
      this.#places[set.place] = undefined;
      this.#size--;
    }
    set.place = -1;
    const sets = this.#idle.get(set.identity.key);
    const index = sets?.indexOf(set) ?? -1;
    if (sets === undefined || index < 0) return;
    sets.splice(index, 1);
    if (sets.length === 0) this.#idle.delete(set.identity.key);
  }

  /** Removes and returns the idle sets for which `test` holds. */
  removeIdle(test: (set: BackendSet) => boolean): BackendSet[] {
    const removed = this.#places.filter(
      (set): set is BackendSet => set !== undefined && !set.inUse && test(set),
    );
    for (const set of removed) this.remove(set);
    return removed;
  }

  /** Moves a slot's idle sets to `others`. Removes and returns those that do not fit. */
  vacate(slot: number, others: readonly { readonly index: number }[]): BackendSet[] {
    const hasFree = ({ index }: { readonly index: number }) => this.#freePlace(index) >= 0;
    return this.removeIdle((set) => {
      if (this.slotOf(set) !== slot) return false;
      const other = others.find(hasFree);
      if (other !== undefined) this.#move(set, other.index);
      return other === undefined;
    });
  }

  slotOf(set: BackendSet): number {
    return set.place < 0 ? -1 : Math.floor(set.place / this.#placesPerSlot);
  }

  #freePlace(slot: number): number {
    const first = slot * this.#placesPerSlot;
    for (let place = first; place < first + this.#placesPerSlot; place++) {
      if (this.#places[place] === undefined) return place;
    }
    return -1;
  }

  #oldestIdle(slot: number): BackendSet | undefined {
    let oldest: BackendSet | undefined;
    const first = slot * this.#placesPerSlot;
    for (let place = first; place < first + this.#placesPerSlot; place++) {
      const set = this.#places[place];
      if (set === undefined || set.inUse) continue;
      if (oldest === undefined || set.releasedAt < oldest.releasedAt) oldest = set;
    }
    return oldest;
  }

  /** Uses a free position, or swaps with the slot's least recently used set. */
  #move(set: BackendSet, slot: number): void {
    const from = set.place;
    if (Math.floor(from / this.#placesPerSlot) === slot) return;
    const free = this.#freePlace(slot);
    if (free >= 0) {
      this.#places[from] = undefined;
      this.#places[free] = set;
      set.place = free;
      return;
    }
    const other = this.#oldestIdle(slot);
    if (other === undefined) return;
    const to = other.place;
    this.#places[from] = other;
    other.place = from;
    this.#places[to] = set;
    set.place = to;
  }
}
