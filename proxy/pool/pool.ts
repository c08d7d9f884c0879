/**
 * The pool of server connections. A set has one connection to each usable node for the same start-up
 * packet, and any session with that packet can take an idle one.
 *
 * In Pgpool-II each child process has its own sets, and `SHOW pool_pools` shows `max_pool` places for each
 * of `num_init_children` processes. Here all sessions share the sets. For SHOW a set is in a place of the
 * slot that has used it last.
 */
import type { BackendSecret } from "../../core/auth/dialogue.ts";
import { type ClusterState, isLive, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { Backend, SetDemand } from "../backend/backend.ts";
import type { OpenedAs } from "./kept_access.ts";

type SetIdentity = {
  /** The start-up packet with its parameters sorted by name, as text. */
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
  /** Undefined when no other client may get this set. */
  readonly openedAs: OpenedAs | undefined;
  /**
   * True when a new connection would be different, for example after ALTER ROLE. Then no other
   * client may have this set.
   */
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
  /** Index of its place: slot × max_pool + pool id. */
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
 * Whether the set has an open connection to each node in use, and none to other nodes, as a detached server
 * may be about to stop. The set may lack a doubtful node, which log-ins skip.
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

  /** The set in a place, for SHOW pool_pools. */
  at(slot: number, poolId: number): BackendSet | undefined {
    return this.#places[slot * this.#placesPerSlot + poolId];
  }

  get placesPerSlot(): number {
    return this.#placesPerSlot;
  }

  /** The sets that wait for their next session. */
  *idle(): Generator<BackendSet> {
    for (const set of this.#places) if (set !== undefined && !set.inUse) yield set;
  }

  /** Sets held, idle and in use. */
  get size(): number {
    return this.#size;
  }

  /** The idle set that `take` would return. */
  next(key: string): BackendSet | undefined {
    return this.#idle.get(key)?.at(-1);
  }

  /** The idle set of this start-up packet that was used last, moved to a place of `slot`. */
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
   * Makes a free place in `slot` for a new set. When all are taken, the set with the longest idle time is
   * removed and returned, as in Pgpool-II. There always is one, since a slot serves one client at a time.
   */
  makeRoom(slot: number): BackendSet | undefined {
    if (this.#freePlace(slot) >= 0) return undefined;
    const victim = this.#oldestIdle(slot);
    if (victim !== undefined) this.remove(victim);
    return victim;
  }

  add(set: BackendSet, slot: number): void {
    const place = this.#freePlace(slot);
    if (place < 0) return; // there are more sessions than places, so this set has none and is not pooled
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

  /**
   * Moves the idle sets of a slot to free places of these slots. Those for which there is none are removed
   * and returned.
   */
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

  /**
   * Moves the set to a free place of the slot, or exchanges it with the slot's set that has been idle
   * longest.
   */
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
