/**
 * The transaction pool for one server, user and database. Handles queueing, growth and wait
 * timeouts. The caller opens the connections.
 */

import { AuthenticationFailed, PgpoolError } from "../../core/base/errors.ts";
import { isDenied, isFull } from "./login_refused.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { SessionSettings } from "./session_settings.ts";
import { type Waiter, WaitQueue } from "./wait_queue.ts";

/** How long a standby may reject all connections as too many before reads move elsewhere. */
const FULL_MS = 500;
/** How long a disconnected client's statement may run before it is cancelled. */
const ABANDONED_MS = 1000;
/** Probe interval for a server that no client needs yet. */
const PROBE_MS = 5000;
/** A wait this long suggests a deadlock with the connection holders. */
const STALLED_MS = 2000;

/** A lease that needs a connection. */
export interface Lessee extends Waiter {
  /** The settings that the connection must have. A connection that has them already is preferred. */
  readonly settings: SessionSettings;
  /** An idle connection with this `acquireId` is preferred to all others. */
  readonly preferredLending?: number | undefined;
  /** Undefined if the client is not waiting, and so will release its connection. */
  readonly awaits: ServerPool | undefined;
  /** The client waits for the next primary, which comes only when the transactions on a drained one have ended. */
  readonly awaitsDrain?: boolean;
  /** The client holds a connection to another server. */
  readonly holdsOther: boolean;
  granted(server: ServerConnection): void;
  refused(error: Error): void;
}

/** Numbers of connections, and times in milliseconds; 0 is no limit. */
export type PoolLimits = {
  readonly size: number;
  readonly min: number;
  readonly reserve: number;
  readonly reserveAfterMs: number;
  readonly waitMs: number;
  readonly idleMs: number;
  readonly lifeMs: number;
  readonly checkMs: number;
};

/** The limits that the pool shares with others: those of its database and of its user. */
export interface PoolCaps {
  readonly areSet: boolean;
  /**
   * Whether the pool may open a connection for a waiter, possibly evicting another pool's idle one.
   * If not, `open` is called when capacity is available.
   */
  mayOpen(pool: ServerPool): boolean;
  /** Whether the pool may have a spare connection. */
  hasRoom(pool: ServerPool): boolean;
  /** Whether a released connection must be closed in favor of another pool. */
  mustClose(pool: ServerPool, server: ServerConnection): boolean;
  /** Whether a pool under one of its caps has an open connection. */
  isServed(pool: ServerPool): boolean;
  /** A connection was closed, so other pools may have room. */
  admit(): void;
}

type PoolWorld = {
  limits(): PoolLimits;
  clock(): number;
  readonly caps?: PoolCaps;
  /** Whether spare connections may be opened. */
  isServing(): boolean;
  /** min_pool_size applies only while the pool has clients and accepts new ones. */
  keepsMin(): boolean;
  /** Whether clients can do without this server. */
  isStandby(): boolean;
  open(): Promise<ServerConnection>;
  /** Runs server_check_query. Never rejects. */
  check(server: ServerConnection): Promise<boolean>;
  /** Watches an idle connection, and calls `drop` if the server closes it. */
  watch(server: ServerConnection): void;
  /** Cancels the running statement. */
  cancel(server: ServerConnection): void;
};

export class ServerPool {
  readonly #world: PoolWorld;
  /** Most recently used last. */
  readonly #idle: ServerConnection[] = [];
  /**
   * Each connection's borrower. Idle ones keep their entry, since Map insertion and deletion
   * allocate.
   */
  readonly #all = new Map<ServerConnection, Lessee | undefined>();
  /** Connections still running a disconnected client's statement, with the disconnect time. */
  readonly #abandoned = new Map<ServerConnection, number>();
  readonly #waiting = new WaitQueue<Lessee>();
  #opening = 0;
  /**
   * Whether a released connection may exceed a limit. Cached because every transaction reads it.
   */
  #mayHaveTooMany: boolean;
  /** Suppresses retries until the next tick after the server refuses a connection. */
  #isRefused = false;
  /** The latest refusal, and the time of the first in this series. */
  refusal: { readonly error: Error; readonly since: number } | undefined;
  /** Incremented by `recycle`, to invalidate connections that are still being opened. */
  #renewals = 0;
  #probedAt = Number.NEGATIVE_INFINITY;
  /** Total wait time since the caller last reset it. */
  waitedMs = 0;
  /** The connection that was opened last; it may be closed by now. */
  newest: ServerConnection | undefined;
  /** Number of query_wait_timeout errors since startup. */
  timeouts = 0;

  constructor(world: PoolWorld) {
    this.#world = world;
    this.#mayHaveTooMany = world.caps?.areSet === true;
  }

  get size(): number {
    return this.#all.size + this.#opening;
  }
  get idleCount(): number {
    return this.#idle.length;
  }
  get leasedCount(): number {
    return this.#all.size - this.#idle.length;
  }
  get waitingCount(): number {
    return this.#waiting.size;
  }
  get hasConnections(): boolean {
    return this.#all.size > 0;
  }
  /** Whether this pool, or one under the same cap, has an open connection. */
  get isServed(): boolean {
    return this.hasConnections || this.#world.caps?.isServed(this) === true;
  }
  /** Whether clients have all the connections that the limits allow. */
  get isExhausted(): boolean {
    return this.#idle.length === 0 && this.isServed && !this.hasRoom;
  }
  get isOpening(): boolean {
    return this.#opening > 0;
  }
  /** Refers to the connection that `closeOneIdle` would close. */
  get idleSince(): number | undefined {
    return this.#waiting.size > 0 ? undefined : this.#idle[0]?.idleSince;
  }
  /** No client uses the pool, and it has no connections. */
  get isEmpty(): boolean {
    return this.size === 0 && this.#waiting.size === 0;
  }

  /** The idle ones come first. */
  *connections(): Generator<ServerConnection> {
    yield* this.#idle;
    for (const [server, lessee] of this.#all) if (lessee !== undefined) yield server;
  }

  /** Enqueue time of the oldest waiter. */
  get waitingSince(): number | undefined {
    return this.#waiting.since;
  }

  get isStalled(): boolean {
    const { since } = this.#waiting;
    return since !== undefined && this.#world.clock() - since >= STALLED_MS;
  }

  /** Acquires an idle connection unless others are waiting. */
  take(lessee: Lessee): ServerConnection | undefined {
    if (this.#waiting.size > 0 || this.#idle.length === 0) return undefined;
    return this.#lend(lessee);
  }

  /**
   * The connection that `tryAcquire` would return; undefined if uncertain. With none idle this is a
   * guess, which is safe because a statement is rerouted after waiting.
   */
  peek(lessee: Lessee): ServerConnection | undefined {
    if (this.#idle.length === 0) return this.newest;
    const server = this.#idle[placeOfBest(this.#idle, lessee)];
    return server?.mayBecome(lessee.settings) ? server : undefined;
  }

  #lend(lessee: Lessee): ServerConnection | undefined {
    const idle = this.#idle;
    const at = placeOfBest(idle, lessee);
    const server = idle[at];
    if (server === undefined) return undefined;
    if (!server.mayBecome(lessee.settings)) {
      this.drop(server);
      return this.#lend(lessee);
    }
    if (at === idle.length - 1) idle.pop();
    else idle.splice(at, 1);
    this.#all.set(server, lessee);
    return server;
  }

  /** Checks an acquired connection that `needsCheck`. If the result is false it was dropped: acquire another. */
  async check(server: ServerConnection): Promise<boolean> {
    server.needsCheck = false;
    if (await this.#world.check(server)) return true;
    // The others were probably dropped too, and each would cost another timeout.
    for (const each of [...this.#idle.filter(({ needsCheck }) => needsCheck), server])
      this.drop(each);
    return false;
  }

  /** Enqueues the borrower. `onGranted` or `refused` is never called synchronously. */
  wait(lessee: Lessee): void {
    this.#waiting.add(lessee, this.#world.clock());
    const { size } = this.#world.limits();
    if (this.#waiting.size <= this.#opening || this.#isRefused) return;
    if (this.size < size || (lessee.holdsOther && isStuck(this))) this.#openIfAllowed();
  }

  leave(lessee: Lessee): void {
    this.#waiting.remove(lessee);
  }

  /**
   * Whether a waiter needs a new connection and the pool's limits allow it. A deadlock may exceed
   * them.
   */
  get wantsMore(): boolean {
    const { size: waiting, since = 0 } = this.#waiting;
    if (waiting <= this.#opening || this.#isRefused) return false;
    const { size, reserve, reserveAfterMs } = this.#world.limits();
    const isLate = this.#world.clock() - since >= reserveAfterMs;
    if (this.size < (isLate ? size + reserve : size)) return true;
    return isStuck(this) && this.#waiting.all().some((each) => each.holdsOther);
  }

  #openIfAllowed(): void {
    const { caps } = this.#world;
    if (caps?.areSet !== true || caps.mayOpen(this)) this.open();
  }

  /** Whether the pool may add a spare connection. */
  get hasRoom(): boolean {
    return this.size < this.#world.limits().size && this.#world.caps?.hasRoom(this) !== false;
  }

  /**
   * Whether the server is known to accept this pool's connections. If not, periodically tries to
   * open one.
   */
  probe(): boolean {
    if (this.hasConnections) return true;
    if (!this.hasRoom) return this.isServed && this.refusal === undefined;
    const now = this.#world.clock();
    if (this.isOpening || now < this.#probedAt + PROBE_MS || !this.#world.isServing()) return false;
    this.#probedAt = now;
    this.open();
    return false;
  }

  /** Opens a connection regardless of limits. */
  open(): void {
    this.#opening++;
    const renewals = this.#renewals;
    this.#world.open().then(
      (server) => {
        this.#opening--;
        const isNeeded = this.#waiting.size > 0 || this.#world.isServing();
        if (!isNeeded || renewals !== this.#renewals) server.backend.close();
        this.add(server);
        if (server.backend.closed) this.#world.caps?.admit();
      },
      (error: Error) => {
        this.#opening--;
        this.#notOpened(error);
      },
    );
  }

  /** Adds a new connection, which the server may already have closed. */
  add(server: ServerConnection): void {
    if (server.backend.isRetired) server.backend.close();
    if (!server.backend.closed) {
      this.refusal = undefined;
      this.#isRefused = false;
      this.newest = server;
      this.#keep(server);
    }
    this.serve();
  }

  #keep(server: ServerConnection): void {
    server.idleSince = this.#world.clock();
    this.#idle.push(server);
    this.#all.set(server, undefined);
    this.#world.watch(server);
  }

  /**
   * Waiters stay queued if other connections are in use or a full server may free one. Otherwise
   * they are rejected.
   */
  #notOpened(error: Error): void {
    const now = this.#world.clock();
    const since = this.refusal?.since ?? now;
    if (isDenied(error) || isFull(error)) this.refusal = { error, since };
    const isInVain =
      now - since >= FULL_MS && !this.isServed && !this.isOpening && this.#world.isStandby();
    const isThere = error instanceof AuthenticationFailed;
    this.#isRefused = isThere && (this.leasedCount > 0 || (isFull(error) && !isInVain));
    if (this.#isRefused) return;
    const all = this.#waiting.all();
    for (const lessee of all) this.#waiting.remove(lessee);
    for (const lessee of all) lessee.refused(error);
  }

  /** Hands the connection to the oldest waiter, or returns it to the pool. */
  give(server: ServerConnection): void {
    if (this.#all.get(server) === undefined) return;
    const { lifeMs } = this.#world.limits();
    const now = this.#world.clock();
    const isOld = lifeMs > 0 && now - server.openedAt > lifeMs;
    const isUnfit =
      server.isOutdated || isOld || server.backend.closed || server.backend.mayBeCancelled;
    if (isUnfit || (this.#mayHaveTooMany && this.#isOneTooMany(server))) {
      this.drop(server);
      return;
    }
    const next = this.#waiting.first;
    if (next === undefined || this.#idle.length > 0 || !server.mayBecome(next.settings)) {
      this.#keep(server);
      if (next !== undefined) this.serve();
      return;
    }
    this.#world.watch(server);
    this.#endWait(next, now);
    this.#all.set(server, next);
    next.granted(server);
  }

  #endWait(first: Lessee, now: number): void {
    this.waitedMs += now - (this.#waiting.since ?? now);
    this.#waiting.remove(first);
  }

  #isOneTooMany(server: ServerConnection): boolean {
    return this.#world.caps?.mustClose(this, server) === true || this.#isOversized;
  }

  /** A deadlock or a reload has left more connections than the pool may have. */
  get #isOversized(): boolean {
    const { size, reserve } = this.#world.limits();
    return this.size > size + reserve;
  }

  /**
   * The client disconnected mid-statement. The server would not notice a closed socket until the
   * statement ends, so the connection counts until then.
   */
  abandon(server: ServerConnection): void {
    this.#abandoned.set(server, this.#world.clock());
    if (server.isOutdated) this.drop(server);
    else server.backend.leave(() => this.drop(server));
  }

  /** Replaces a connection that its borrower has terminated. */
  replace(ended: ServerConnection, server: ServerConnection): void {
    this.#all.set(server, this.#all.get(ended));
    this.#all.delete(ended);
    this.newest = server;
    ended.backend.close();
  }

  has(server: ServerConnection): boolean {
    return this.#all.has(server);
  }

  /** Removes a connection that is closed or must be closed. */
  drop(server: ServerConnection): void {
    if (this.#abandoned.delete(server) && !server.backend.closed) this.#world.cancel(server);
    const at = this.#idle.indexOf(server);
    if (at >= 0) this.#idle.splice(at, 1);
    server.backend.close();
    this.dismiss(server);
  }

  /** Stops counting a leased connection. It stays open until its borrower drops it. */
  dismiss(server: ServerConnection): void {
    if (!this.#all.delete(server)) return;
    this.#isRefused = false;
    this.#world.caps?.admit();
    if (this.wantsMore) this.#openIfAllowed();
  }

  /** Assigns idle connections to waiters in FIFO order. */
  serve(): void {
    for (let lessee = this.#next; lessee !== undefined; lessee = this.#next) {
      const server = this.#lend(lessee);
      if (server === undefined) break;
      this.#endWait(lessee, this.#world.clock());
      lessee.granted(server);
    }
    const { size } = this.#world.limits();
    if (this.#waiting.size > this.#opening && this.size < size && !this.#isRefused)
      this.#openIfAllowed();
  }

  /**
   * A connection beyond the limits must go to a deadlocked client. Another client might hold it,
   * requiring yet another.
   */
  get #next(): Lessee | undefined {
    const isExtra = this.#idle.length > 0 && this.#isOversized;
    const holder = isExtra ? this.#waiting.all().find((each) => each.holdsOther) : undefined;
    return holder ?? this.#waiting.first;
  }

  /** Called once a second. */
  tick(): void {
    const limits = this.#world.limits();
    const now = this.#world.clock();
    this.#isRefused = false;
    while (limits.waitMs > 0) {
      const { first: lessee, since = now } = this.#waiting;
      if (lessee === undefined || now - since < limits.waitMs) break;
      this.#endWait(lessee, now);
      this.timeouts++;
      const isCapped = this.size < limits.size && this.#world.caps?.hasRoom(this) === false;
      lessee.refused(waitedTooLong(limits, isCapped));
    }
    this.openWanted();
    for (const [server, since] of this.#abandoned)
      if (now - since >= ABANDONED_MS) this.#world.cancel(server);
    this.#ageIdle(limits, now);
    const mayFill =
      this.#world.isServing() && this.#world.keepsMin() && !isDenied(this.refusal?.error);
    while (mayFill && this.size < limits.min && this.hasRoom) this.open();
    this.#mayHaveTooMany = this.#world.caps?.areSet === true || this.#isOversized;
  }

  /** Opens the reserve for all waiting clients at once, or one connection for a deadlock. */
  openWanted(): void {
    for (let before = -1; this.size > before && this.wantsMore; this.#openIfAllowed())
      before = this.size;
  }

  /** Closes the connection that has been idle longest, to make room for another pool. */
  closeOneIdle(): void {
    const server = this.#idle.shift();
    if (server === undefined) return;
    this.#all.delete(server);
    server.backend.close();
  }

  /**
   * Breaks a deadlock at a cap by rejecting the newest waiter that holds another connection. False
   * if there is none.
   */
  refuseOneHolder(): boolean {
    const lessee = this.#waiting.all().findLast((each) => each.holdsOther);
    if (lessee === undefined) return false;
    this.#waiting.remove(lessee);
    lessee.refused(deadlock());
    return true;
  }

  #ageIdle({ min, idleMs, lifeMs, checkMs }: PoolLimits, now: number): void {
    for (const server of [...this.#idle]) {
      const isOld = lifeMs > 0 && now - server.openedAt > lifeMs;
      const isUnused = idleMs > 0 && now - server.idleSince > idleMs && this.size > min;
      if (isOld || isUnused || this.#isOversized) this.drop(server);
      else server.needsCheck = checkMs > 0 && now - server.idleSince >= checkMs;
    }
  }

  /** Closes idle connections now, and the others on release. */
  renew(): void {
    this.#renewals++;
    this.#expire(() => true);
  }

  /** Like `recycle`, for connections to replaced servers. */
  closeRetired(): void {
    this.#expire(({ backend }) => backend.isRetired);
  }

  #expire(test: (server: ServerConnection) => boolean): void {
    for (const server of this.#all.keys()) server.isOutdated ||= test(server);
    for (const server of [...this.#idle, ...this.#abandoned.keys()].filter(test)) this.drop(server);
  }

  /** Whether any borrower is not blocked. Usually true of the first. */
  get hasWorkingLessee(): boolean {
    for (const lessee of this.#all.values())
      if (lessee !== undefined && lessee.awaits === undefined && lessee.awaitsDrain !== true)
        return true;
    return false;
  }

  get lessees(): readonly Lessee[] {
    return [...this.#all.values()].filter((lessee) => lessee !== undefined);
  }
}

/** The index of the best idle connection for the borrower; -1 if none. */
function placeOfBest(idle: readonly ServerConnection[], lessee: Lessee): number {
  const { preferredLending, settings } = lessee;
  const last = idle.length - 1;
  if (preferredLending !== undefined)
    for (let at = last; at >= 0; at--) if (idle[at]?.lending === preferredLending) return at;
  for (let at = last; at >= 0; at--) if (idle[at]?.settings.key === settings.key) return at;
  return last;
}

/**
 * Whether every borrower waits for another deadlocked pool, or for a drain that may be waiting for
 * this pool.
 */
function isStuck(pool: ServerPool, seen?: Set<ServerPool>): boolean {
  if (seen?.has(pool)) return true;
  const { leasedCount, size } = pool;
  if (leasedCount === 0 || leasedCount < size) return false; // one is idle, or being opened
  if (pool.hasWorkingLessee) return false;
  const all = (seen ?? new Set<ServerPool>()).add(pool);
  return pool.lessees.every(
    ({ awaits, awaitsDrain }) =>
      awaitsDrain === true || (awaits !== undefined && isStuck(awaits, all)),
  );
}

/** Fails the statement but not the session. */
export class WaitedTooLong extends PgpoolError {
  override readonly sqlstate = "53300";
}

const CAPS = "max_db_connections or max_user_connections";

const waitedTooLong = ({ size, waitMs }: PoolLimits, isCapped: boolean) =>
  new WaitedTooLong("no server connection became free within query_wait_timeout", {
    detail: isCapped
      ? `All connections that ${CAPS} allows were in use for ${waitMs / 1000} s.`
      : `All ${size} connections of this user, database and server were in use for ${waitMs / 1000} s.`,
    hint: `Raise ${isCapped ? CAPS : "default_pool_size"}, or look in SHOW pool_clients for sessions that keep theirs.`,
  });

const deadlock = () =>
  new WaitedTooLong("no server connection can become free", {
    detail: `All connections that ${CAPS} allows are held by sessions that wait for each other's.`,
    hint: "Roll back, and try the transaction again.",
  });
