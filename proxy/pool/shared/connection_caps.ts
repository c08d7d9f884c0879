/**
 * Enforces the connection limits that several pools share.
 *
 * Moving capacity between pools means closing one connection and opening another, which is too
 * expensive per statement. So service is approximately FIFO: a pool keeps a connection until
 * another pool's client has waited one time slice longer than its own next client.
 *
 * Only timers visit all pools. An acquire or release visits a cap's `holders` and `candidates`.
 */
import type { Clock } from "../../../core/base/ports.ts";
import type { ServerConnection } from "./connections/server_connection.ts";
import type { LimitShare, LimitShares, ShareSpec } from "./limit_shares.ts";
import type { PoolCaps } from "./pool_limits.ts";
import type { ServerPool } from "./server_pool.ts";

/** The minimum lifetime of a busy connection, and the maximum deviation from FIFO order. */
const TIME_SLICE_MS = 100;
/** A connection that is idle for less may be between two statements of a client. */
const MIN_IDLE_MS = 10;
/** A cap with no release for this long counts as stuck. */
const STUCK_MS = 1000;
const CANDIDATES_MAX = 32;

/** A limit on the total size of all pools that have the same `name` and `scope`. */
export type CapSpec = {
  readonly name:
    | "pool_size"
    | "max_db_connections"
    | "max_user_connections"
    | "max_server_connections";
  readonly scope: string;
  /** This worker's part of `total`, without loans. */
  readonly limit: number;
  readonly total: number;
};

/** A pool's size, and the caps that it shares with other pools. */
export type LimitSpecs = { readonly size: ShareSpec; readonly caps: readonly CapSpec[] };

class Cap {
  readonly name: CapSpec["name"];
  limit = 0;
  /** Undefined without workers. */
  share: LimitShare | undefined;
  poolCount = 0;
  connectionCount = 0;
  /** The pools that have or are opening a connection. */
  readonly holders = new Set<ServerPool>();
  /** The blocked pools that are next in line. */
  readonly candidates: ServerPool[] = [];
  releasedAt = -STUCK_MS;

  constructor(name: CapSpec["name"]) {
    this.name = name;
  }

  /** A single pool enforces pool_size itself. */
  get isActive(): boolean {
    return this.name !== "pool_size" || this.poolCount > 1;
  }

  /** Negative after a reload or a loan has lowered the limit. */
  get room(): number {
    if (!this.isActive) return Number.POSITIVE_INFINITY;
    return this.limit + (this.share?.loan ?? 0) - this.connectionCount;
  }
}

export class ConnectionCaps {
  readonly #clock: Clock;
  readonly #shares: LimitShares | undefined;
  readonly #caps = new Map<string, Cap>();
  /** Each pool's caps, and the size with which they count it. */
  readonly #members = new Map<ServerPool, { readonly caps: readonly Cap[]; size: number }>();
  /** Pools that need a connection but are at a cap. */
  readonly #blocked = new Set<ServerPool>();
  #timer: ReturnType<typeof setTimeout> | undefined;

  /** `shares` is undefined without workers. */
  constructor(clock: Clock, shares: LimitShares | undefined) {
    this.#clock = clock;
    this.#shares = shares;
  }

  of(pool: ServerPool): PoolCaps {
    return {
      isCapped: () => this.#isCapped(pool),
      onResize: () => this.#onResize(pool),
      mayOpen: () => this.#mayOpen(pool),
      makeRoom: () => this.#makeRoom(pool),
      canMakeRoom: () => this.#canMakeRoom(pool),
      reachedLimit: () => this.#reachedLimit(pool),
      mayAddListenConnection: () => this.#mayAddListenConnection(pool),
      exceedsListenQuota: () => this.#exceedsListenQuota(pool),
      mustClose: (server) => this.#mustClose(pool, server),
      isServed: () => this.#isServed(pool),
      onStarved: () => {
        if (this.#shares?.isLentOut(pool)) this.#shares.request(pool);
      },
      admit: () => this.#admit(pool),
    };
  }

  /** Replaces the pool's caps. A limit of 0 is no limit. Returns the worker's share of the pool's size. */
  set(pool: ServerPool, specs: LimitSpecs): LimitShare | undefined {
    this.remove(pool);
    const size = this.#shares?.join(pool, specs.size, true);
    const limited = specs.caps.filter(({ limit }) => limit > 0);
    const caps = limited.map((spec) => this.#join(pool, spec, size));
    if (caps.length > 0) this.#members.set(pool, { caps, size: 0 });
    this.#onResize(pool);
    return size;
  }

  #join(pool: ServerPool, { name, scope, limit, total }: CapSpec, size?: LimitShare): Cap {
    const key = `${name} ${scope}`;
    const cap = this.#caps.get(key) ?? new Cap(name);
    this.#caps.set(key, cap);
    cap.limit = limit;
    cap.share =
      name === "pool_size" ? size : this.#shares?.join(pool, { key, total, base: limit }, false);
    cap.poolCount++;
    return cap;
  }

  remove(pool: ServerPool): void {
    this.#count(pool, 0);
    for (const cap of this.#capsOf(pool)) cap.poolCount--;
    this.#members.delete(pool);
    this.#shares?.leave(pool);
  }

  #onResize(pool: ServerPool): void {
    this.#count(pool, pool.connections.size);
  }

  #count(pool: ServerPool, size: number): void {
    const member = this.#members.get(pool);
    if (member === undefined) return;
    for (const cap of member.caps) {
      cap.connectionCount += size - member.size;
      if (size > 0) cap.holders.add(pool);
      else cap.holders.delete(pool);
    }
    member.size = size;
  }

  #isCapped(pool: ServerPool): boolean {
    return this.#capsOf(pool).some((cap) => cap.isActive);
  }

  #mayOpen(pool: ServerPool): boolean {
    if (!this.#isCapped(pool)) return true;
    if (this.#blocked.has(pool)) return false;
    this.#admit(pool);
    if (this.#makeRoom(pool)) return true;
    this.#blocked.add(pool);
    this.#addCandidate(pool, false);
    this.#admitLater();
    return false;
  }

  #reachedLimit(pool: ServerPool): string | undefined {
    return this.#capsOf(pool).find(
      ({ room, candidates }) =>
        room < 1 || (room === 1 && candidates.some((each) => this.#blocked.has(each))),
    )?.name;
  }

  #mayAddListenConnection(pool: ServerPool): boolean {
    return this.#capsOf(pool).every(
      ({ holders, limit }) =>
        holders.values().reduce((sum, each) => sum + each.listenConnections.size, 1) < limit,
    );
  }

  #exceedsListenQuota(pool: ServerPool): boolean {
    return this.#capsOf(pool).some(
      ({ holders, limit }) =>
        holders.values().reduce((sum, each) => sum + each.listenConnections.totalCount, 0) >
        limit / 2,
    );
  }

  #isServed(pool: ServerPool): boolean {
    if (this.#shares?.isLentOut(pool)) return true;
    return this.#capsOf(pool).some(({ holders }) =>
      holders.values().some((each) => each.connections.hasOpen),
    );
  }

  #mustClose(pool: ServerPool, server: ServerConnection): boolean {
    if (!this.#members.has(pool)) return false;
    const now = this.#clock();
    const caps = this.#capsOf(pool);
    for (const cap of caps) cap.releasedAt = now;
    const mayYield = now - server.openedAt >= TIME_SLICE_MS;
    // A closure here would allocate on every release.
    for (const cap of caps)
      if (cap.room < 0 || (mayYield && cap.room === 0 && this.#isReservedForOther(cap, pool)))
        return true;
    return false;
  }

  #admit(pool: ServerPool): void {
    if (this.#blocked.size === 0) return;
    const candidates = this.#capsOf(pool).flatMap((cap) => cap.candidates);
    this.#admitEach(this.#oldestFirst(candidates.filter((each) => this.#blocked.has(each))));
  }

  /** Opens connections for those blocked pools that now have capacity. Returns the full caps. */
  #admitEach(pools: readonly ServerPool[]): ReadonlySet<Cap> {
    const full = new Set<Cap>();
    for (const pool of pools) {
      const caps = this.#capsOf(pool);
      if (!caps.some((cap) => full.has(cap))) {
        while (pool.growth.wantsMore && this.#makeRoom(pool)) pool.growth.open();
        for (const cap of caps) if (!this.#canHaveRoom(cap)) full.add(cap);
      }
      if (!pool.growth.wantsMore) this.#blocked.delete(pool);
    }
    return full;
  }

  /** Polls, because no event fires when a connection reaches `MIN_IDLE_MS`. */
  #admitLater(): void {
    if (this.#timer !== undefined || this.#blocked.size === 0) return;
    this.#timer = setTimeout(() => {
      this.#timer = undefined;
      this.#admitAll();
      this.#admitLater();
    }, MIN_IDLE_MS);
    this.#timer.unref();
  }

  #admitAll(): void {
    const pools = this.#oldestFirst([...this.#blocked]);
    const full = this.#admitEach(pools);
    const stuckBefore = this.#clock() - STUCK_MS;
    const isStuck = (cap: Cap) => full.has(cap) && cap.releasedAt <= stuckBefore;
    for (const pool of pools) for (const cap of this.#capsOf(pool)) cap.candidates.length = 0;
    for (const pool of pools)
      if (this.#blocked.has(pool)) this.#addCandidate(pool, this.#capsOf(pool).some(isStuck));
  }

  /** Pools behind a stuck cap get half of the list at most, so that they starve no others. */
  #addCandidate(pool: ServerPool, isStuck: boolean): void {
    const max = isStuck ? CANDIDATES_MAX / 2 : CANDIDATES_MAX;
    for (const { candidates } of this.#capsOf(pool))
      if (candidates.length < max && !candidates.includes(pool)) candidates.push(pool);
  }

  /** Called once a second. */
  tick(): void {
    for (const [key, cap] of this.#caps) {
      if (cap.poolCount === 0) this.#caps.delete(key);
      if (cap.room >= 0) continue;
      for (const pool of cap.holders)
        while (cap.room < 0 && pool.connections.idleCount > 0) pool.closer.closeOneIdle();
    }
  }

  /** Idle connections are closed only if that is enough for all of the pool's caps. */
  #makeRoom(pool: ServerPool): boolean {
    if (!this.#canMakeRoom(pool)) return false;
    for (const cap of this.#capsOf(pool))
      if (cap.room === 0) this.#longestIdle(cap)?.closer.closeOneIdle();
    return true;
  }

  #canMakeRoom(pool: ServerPool): boolean {
    for (const cap of this.#capsOf(pool))
      if (!this.#canHaveRoom(cap) || (cap.room <= 1 && this.#isReservedForOther(cap, pool)))
        return false;
    return true;
  }

  /**
   * Whether this cap's next capacity belongs to a pool that has waited a time slice longer. It
   * stays reserved while that pool waits for its other caps, unless one is stuck.
   */
  #isReservedForOther(cap: Cap, pool: ServerPool): boolean {
    const before = this.#since(pool) - TIME_SLICE_MS;
    const makesProgress = (each: Cap) =>
      this.#clock() - each.releasedAt < STUCK_MS || this.#canHaveRoom(each);
    for (const other of cap.candidates) {
      if (
        !this.#blocked.has(other) ||
        this.#since(other) > before ||
        other.connections.isConnecting
      )
        continue;
      if (other.growth.wantsMore && this.#capsOf(other).every(makesProgress)) return true;
    }
    return false;
  }

  #canHaveRoom(cap: Cap): boolean {
    return cap.room > 0 || (cap.room === 0 && this.#longestIdle(cap) !== undefined);
  }

  /** The pool with the longest-idle connection, if idle for at least `MIN_IDLE_MS`. */
  #longestIdle({ holders }: Cap): ServerPool | undefined {
    let found: ServerPool | undefined;
    let earliest = this.#clock() - MIN_IDLE_MS;
    for (const pool of holders) {
      const { idleSince } = pool.closer;
      if (idleSince === undefined || idleSince > earliest) continue;
      found = pool;
      earliest = idleSince;
    }
    return found;
  }

  #oldestFirst(pools: ServerPool[]): readonly ServerPool[] {
    return pools.sort((a, b) => this.#since(a) - this.#since(b));
  }

  #since(pool: ServerPool): number {
    return pool.waiters.since ?? this.#clock();
  }

  #capsOf(pool: ServerPool): readonly Cap[] {
    return this.#members.get(pool)?.caps ?? [];
  }
}
