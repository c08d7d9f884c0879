/**
 * The session pool. A set has one connection per usable node, and any session with the same startup
 * packet can acquire it.
 *
 * In Pgpool-II each child has a private pool, so `SHOW pool_pools` lists `max_pool` entries for
 * each of `num_init_children` processes. Here sets are shared, and SHOW lists each under the slot
 * that used it last.
 */

import type { BackendSecret } from "../../core/auth/exchange.ts";
import { type ClusterState, isLive, type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { PoolServer, PoolSettings } from "../../core/config/pools/resolve.ts";
import type { Backend, BackendAuthMethod } from "../backend/backend.ts";
import type { LoginIdentity } from "../backend/login_identity.ts";
import type { LoginInfo } from "./access_validator.ts";

type SetIdentity = {
  /** Identifies the pool and the startup packet. */
  readonly key: string;
  readonly user: string;
  readonly database: string;
  readonly pool: PoolSettings;
  readonly major: number;
  readonly minor: number;
};

export class BackendSet {
  readonly identity: SetIdentity;
  readonly #backends: (Backend | undefined)[];
  readonly authMethod: BackendAuthMethod;
  /** The password or key that opened the connections. The next client is checked against it. */
  readonly secret: BackendSecret | undefined;
  /** Undefined if the set is not reusable. */
  readonly loginInfo: LoginInfo | undefined;
  /** A session that reconnects must reach the same role and database. */
  readonly loginIdentity: LoginIdentity | undefined;
  #isOutdated = false;
  /** Milliseconds since the epoch. */
  readonly openedAt: number;
  /** How many sessions have used it, this one included. */
  useCount = 1;
  inUse = true;
  releasedAt = 0;
  /** It has been idle for server_check_delay. */
  needsCheck = false;
  acquiredAt: number;
  /** slot × max_pool + pool id. */
  position = -1;
  /** The cluster that released it. All clusters share the pool. */
  cluster: { readonly server: PoolServer | undefined } | undefined;

  constructor(options: {
    readonly identity: SetIdentity;
    readonly backends: readonly (Backend | undefined)[];
    readonly demand: BackendAuthMethod;
    readonly secret: BackendSecret | undefined;
    readonly loginInfo: LoginInfo | undefined;
    readonly loginIdentity?: LoginIdentity | undefined;
    readonly now: number;
  }) {
    this.identity = options.identity;
    this.#backends = [...options.backends];
    this.authMethod = options.demand;
    this.secret = options.secret;
    this.loginInfo = options.loginInfo;
    this.loginIdentity = options.loginIdentity;
    this.openedAt = options.now;
    this.acquiredAt = options.now;
  }

  get isOutdated(): boolean {
    return this.#isOutdated;
  }

  /** Prevents reuse when a new connection would differ, as after ALTER ROLE. Cannot be undone. */
  markOutdated(): void {
    this.#isOutdated = true;
  }

  /** By node id; undefined where the node was down when the set was opened. */
  get backends(): readonly (Backend | undefined)[] {
    return this.#backends;
  }

  get isRetired(): boolean {
    return this.#backends.some((backend) => backend?.isRetired);
  }

  get hasUserChanged(): boolean {
    return this.#backends.some((backend) => backend?.hasUserChanged);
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
  isSlow: (node: NodeId) => boolean,
): boolean {
  const isRaw = state.mode === "raw";
  const primary = primaryOrMain(state);
  for (const node of state.nodes) {
    const { id } = node;
    const backend = backends[id];
    const isOpen = backend !== undefined && !backend.closed;
    if (isOpen === isLive(node)) continue;
    if (isOpen) return false;
    const mayBeMissing = isRaw ? id !== primary : backend === undefined && isSlow(id);
    if (!mayBeMissing) return false;
  }
  return true;
}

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
