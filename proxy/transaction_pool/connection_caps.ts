/**
 * Enforces max_db_connections and max_user_connections across pools.
 *
 * Moving capacity between pools means closing one connection and opening another, which is too
 * expensive per statement. So service is approximately FIFO: a pool keeps a connection until
 * another pool's client has waited one time slice longer than its own next client.
 */
import type { NodeId } from "../../core/base/state.ts";
import type { Limits } from "../../core/config/workers.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { PoolCaps, ServerPool } from "./server_pool.ts";

/** The minimum lifetime of a busy connection, and the maximum deviation from FIFO order. */
const TIME_SLICE_MS = 100;
/** A connection that is idle for less may be between two statements of a client. */
const MIN_IDLE_MS = 10;
/** A cap with no release for this long counts as stalled. */
const STALLED_MS = 1000;

type CapName = "max_db_connections" | "max_user_connections";

/** The pools of one server that have the same database, or the same user. */
type Cap = { readonly name: CapName; readonly pools: Set<ServerPool>; releasedAt: number };

type CapsEngine = { readonly limits: Pick<Limits, CapName>; steadyClock(): number };
type PoolName = { readonly node: NodeId; readonly user: string; readonly database: string };

export class ConnectionCaps implements PoolCaps {
  readonly #engine: CapsEngine;
  readonly #caps = new Map<string, Cap>();
  readonly #capsOfPool = new Map<ServerPool, readonly Cap[]>();
  /** Pools that need a connection but are at a cap. */
  readonly #blocked = new Set<ServerPool>();
  /** Whether a reload has lowered a cap below the number of its connections. */
  #isExceeded = false;
  #timer: ReturnType<typeof setTimeout> | undefined;

  constructor(engine: CapsEngine) {
    this.#engine = engine;
  }

  get areSet(): boolean {
    const { limits } = this.#engine;
    return limits.max_db_connections > 0 || limits.max_user_connections > 0;
  }

  add(pool: ServerPool, { node, user, database }: PoolName): void {
    const join = (name: CapName, subject: string): Cap => {
      const key = `${name} ${node} ${subject}`;
      const cap = this.#caps.get(key) ?? { name, pools: new Set(), releasedAt: -STALLED_MS };
      this.#caps.set(key, cap);
      cap.pools.add(pool);
      return cap;
    };
    const caps = [join("max_db_connections", database), join("max_user_connections", user)];
    this.#capsOfPool.set(pool, caps);
  }

  remove(pool: ServerPool): void {
    for (const cap of this.#capsOf(pool)) cap.pools.delete(pool);
    this.#capsOfPool.delete(pool);
    this.#blocked.delete(pool);
  }

  mayOpen(pool: ServerPool): boolean {
    if (this.#blocked.has(pool)) return false;
    this.admit();
    if (this.#makeRoom(pool)) return true;
    this.#blocked.add(pool);
    this.#admitLater();
    return false;
  }

  hasRoom(pool: ServerPool): boolean {
    return this.#capsOf(pool).every((cap) => {
      const room = this.#roomIn(cap);
      return room > 1 || (room === 1 && ![...this.#blocked].some((each) => cap.pools.has(each)));
    });
  }

  mayAddListenConnection(pool: ServerPool): boolean {
    return this.#capsOf(pool).every(({ name, pools }) => {
      const limit = this.#engine.limits[name];
      if (limit === 0) return true;
      return [...pools].reduce((sum, each) => sum + each.listenConnections.size, 1) < limit;
    });
  }

  isServed(pool: ServerPool): boolean {
    return this.#capsOf(pool).some(
      ({ name, pools }) =>
        this.#engine.limits[name] > 0 && [...pools].some((each) => each.hasConnections),
    );
  }

  mustClose(pool: ServerPool, server: ServerConnection): boolean {
    const now = this.#engine.steadyClock();
    const caps = this.#capsOf(pool);
    for (const cap of caps) cap.releasedAt = now;
    if (this.#isExceeded && caps.some((cap) => this.#roomIn(cap) < 0)) return true;
    if (now - server.openedAt < TIME_SLICE_MS) return false;
    return caps.some((cap) => this.#isReservedForOther(cap, pool) && this.#roomIn(cap) === 0);
  }

  /** Opens connections for blocked pools that now have capacity, oldest waiter first. */
  admit(): void {
    if (this.#blocked.size === 0) return;
    const inOrder = [...this.#blocked].sort((a, b) => this.#since(a) - this.#since(b));
    const full = new Set<Cap>();
    for (const pool of inOrder) {
      const caps = this.#capsOf(pool);
      if (!caps.some((cap) => full.has(cap))) {
        while (pool.wantsMore && this.#makeRoom(pool)) pool.open();
        for (const cap of caps) if (!this.#canHaveRoom(cap)) full.add(cap);
      }
      if (!pool.wantsMore) this.#blocked.delete(pool);
    }
  }

  /** Polls, because no event fires when a connection reaches `MIN_IDLE_MS`. */
  #admitLater(): void {
    if (this.#timer !== undefined || this.#blocked.size === 0) return;
    this.#timer = setTimeout(() => {
      this.#timer = undefined;
      this.admit();
      this.#admitLater();
    }, MIN_IDLE_MS);
    this.#timer.unref();
  }

  /** Called once a second. */
  tick(): void {
    for (const [key, cap] of this.#caps) if (cap.pools.size === 0) this.#caps.delete(key);
    this.#isExceeded = false;
    if (!this.areSet) return;
    for (const cap of this.#caps.values()) {
      for (let room = this.#roomIn(cap); room < 0; room++) this.#longestIdle(cap)?.closeOneIdle();
      this.#isExceeded ||= this.#roomIn(cap) < 0;
    }
    // Rejecting one client may resolve the deadlock for other pools too.
    for (let isAny = true; isAny; )
      isAny = [...this.#deadlocked()].some((pool) => pool.refuseOneHolder());
  }

  /** Whether the pool may open a connection. Idle ones are closed for it only if that is enough for both caps. */
  #makeRoom(pool: ServerPool): boolean {
    const caps = this.#capsOf(pool);
    const isOpen = (cap: Cap) =>
      this.#canHaveRoom(cap) && (this.#roomIn(cap) > 1 || !this.#isReservedForOther(cap, pool));
    if (!caps.every(isOpen)) return false;
    for (const cap of caps) if (this.#roomIn(cap) === 0) this.#longestIdle(cap)?.closeOneIdle();
    return true;
  }

  /**
   * Whether this cap's next capacity belongs to a pool that has waited a time slice longer. It
   * stays reserved while that pool waits for its other cap, unless that cap is stalled.
   */
  #isReservedForOther(cap: Cap, pool: ServerPool): boolean {
    const before = this.#since(pool) - TIME_SLICE_MS;
    const makesProgress = (each: Cap) =>
      this.#engine.steadyClock() - each.releasedAt < STALLED_MS || this.#canHaveRoom(each);
    for (const other of this.#blocked) {
      if (!cap.pools.has(other) || this.#since(other) > before || other.isOpening) continue;
      if (other.wantsMore && this.#capsOf(other).every(makesProgress)) return true;
    }
    return false;
  }

  /**
   * Pools under a cap whose connections are all held by clients waiting in another deadlocked pool.
   */
  #deadlocked(): ReadonlySet<ServerPool> {
    const pools = new Set([...this.#capsOfPool.keys()].filter((pool) => pool.waitingCount > 0));
    const isBlocked = (pool: ServerPool) =>
      pool.leasedCount === pool.size &&
      pool.borrowers.every(
        ({ awaitedPool }) => awaitedPool !== undefined && pools.has(awaitedPool),
      );
    for (let before = 0; before !== pools.size; ) {
      before = pools.size;
      const saturated = [...this.#caps.values()].filter(
        (cap) => this.#roomIn(cap) <= 0 && [...cap.pools].every(isBlocked),
      );
      for (const pool of pools)
        if (!saturated.some((cap) => cap.pools.has(pool))) pools.delete(pool);
    }
    return pools;
  }

  #canHaveRoom(cap: Cap): boolean {
    const room = this.#roomIn(cap);
    return room > 0 || (room === 0 && this.#longestIdle(cap) !== undefined);
  }

  #roomIn({ name, pools }: Cap): number {
    let room = this.#engine.limits[name];
    if (room === 0) return Number.POSITIVE_INFINITY;
    for (const pool of pools) room -= pool.size;
    return room;
  }

  /** The pool with the longest-idle connection, if idle for at least `MIN_IDLE_MS`. */
  #longestIdle({ pools }: Cap): ServerPool | undefined {
    let found: ServerPool | undefined;
    let earliest = this.#engine.steadyClock() - MIN_IDLE_MS;
    for (const pool of pools) {
      const { idleSince } = pool;
      if (idleSince === undefined || idleSince > earliest) continue;
      found = pool;
      earliest = idleSince;
    }
    return found;
  }

  #since(pool: ServerPool): number {
    return pool.waitingSince ?? this.#engine.steadyClock();
  }

  #capsOf(pool: ServerPool): readonly Cap[] {
    return this.#capsOfPool.get(pool) ?? [];
  }
}
