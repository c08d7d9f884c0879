/**
 * The connections to one server that clients of one user and database share. It decides which client gets
 * the next connection, when to open another one, and which clients have waited too long. The caller opens
 * the connections.
 */
import { BackendRefused } from "../../core/auth/client.ts";
import { PgpoolError } from "../../core/errors.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { SessionSettings } from "./session_settings.ts";
import { type Waiter, WaitQueue } from "./wait_queue.ts";

const TOO_MANY_CONNECTIONS = "53300";

/** A lease that needs a connection. */
export interface Lessee extends Waiter {
  /** The settings that the connection must have. A connection that has them already is preferred. */
  readonly settings: SessionSettings;
  /**
   * The pool for which its client waits; undefined when it does not wait, and so will return its
   * connection.
   */
  readonly awaits: ServerPool | undefined;
  /** The client has a connection to another server, which it gives back only later. */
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
};

type PoolWorld = {
  limits(): PoolLimits;
  clock(): number;
  /** Whether limits of the database and the user allow one more. */
  mayOpen(): boolean;
  /** Connections may be opened that nobody needs at the moment. */
  isServing(): boolean;
  open(): Promise<ServerConnection>;
  /** It is idle from now on: `drop` when the server closes it. */
  watch(server: ServerConnection): void;
};

export class ServerPool {
  readonly #world: PoolWorld;
  /** The connection that was used last is the last one. */
  readonly #idle: ServerConnection[] = [];
  readonly #leased = new Map<ServerConnection, Lessee>();
  readonly #waiting = new WaitQueue<Lessee>();
  #opening = 0;
  /** The connection that was opened last; it may be closed by now. */
  newest: ServerConnection | undefined;
  /** Clients waited for longer than query_wait_timeout, since the start. */
  timeouts = 0;

  constructor(world: PoolWorld) {
    this.#world = world;
  }

  get size(): number {
    return this.#idle.length + this.#leased.size + this.#opening;
  }
  get idleCount(): number {
    return this.#idle.length;
  }
  get leasedCount(): number {
    return this.#leased.size;
  }
  get waitingCount(): number {
    return this.#waiting.size;
  }
  /** No client uses the pool, and it has no connections. */
  get isEmpty(): boolean {
    return this.size === 0 && this.#waiting.size === 0;
  }

  *connections(): Generator<ServerConnection> {
    yield* this.#idle;
    yield* this.#leased.keys();
  }

  /** Since when the client that came first waits. */
  get waitingSince(): number | undefined {
    return this.#waiting.since;
  }

  /** Takes an idle connection, unless others are already waiting. */
  take(lessee: Lessee): ServerConnection | undefined {
    if (this.#waiting.size > 0 || this.#idle.length === 0) return undefined;
    return this.#lend(lessee);
  }

  #lend(lessee: Lessee): ServerConnection | undefined {
    const idle = this.#idle;
    let at = idle.length - 1;
    const { key } = lessee.settings;
    for (let i = at; i >= 0; i--) {
      if (idle[i]?.settings.key !== key) continue;
      at = i;
      break;
    }
    const server = idle[at];
    if (server === undefined) return undefined;
    if (at === idle.length - 1) idle.pop();
    else idle.splice(at, 1);
    this.#leased.set(server, lessee);
    return server;
  }

  /** Waits for a connection. `granted` or `refused` is called later, never before this function returns. */
  wait(lessee: Lessee): void {
    this.#waiting.add(lessee, this.#world.clock());
    const { size } = this.#world.limits();
    if (this.#waiting.size <= this.#opening) return;
    if (this.#mayGrow(size) || (lessee.holdsOther && isStuck(this))) this.#open();
  }

  /** The lessee no longer waits. */
  leave(lessee: Lessee): void {
    this.#waiting.remove(lessee);
  }

  #mayGrow(size: number): boolean {
    return this.size < size && this.#world.mayOpen();
  }

  #open(): void {
    this.#opening++;
    this.#world.open().then(
      (server) => {
        this.#opening--;
        this.add(server);
      },
      (error: Error) => {
        this.#opening--;
        this.#notOpened(error);
      },
    );
  }

  /** A new connection. */
  add(server: ServerConnection): void {
    this.newest = server;
    this.#keep(server);
    this.serve();
  }

  #keep(server: ServerConnection): void {
    server.idleSince = this.#world.clock();
    this.#idle.push(server);
    this.#world.watch(server);
  }

  /**
   * A connection could not be opened. If others are in use, the lessees wait for these, and a full server
   * has room again when a client leaves. Otherwise they are refused.
   */
  #notOpened(error: Error): void {
    const isThere = error instanceof BackendRefused;
    if (isThere && (this.#leased.size > 0 || error.code === TOO_MANY_CONNECTIONS)) return;
    const all = this.#waiting.all();
    for (const lessee of all) this.#waiting.remove(lessee);
    for (const lessee of all) lessee.refused(error);
  }

  /** Returns a connection to the pool, or passes it on to the lessee that has waited longest. */
  give(server: ServerConnection): void {
    if (!this.#leased.has(server)) return;
    const { lifeMs } = this.#world.limits();
    const isOld = lifeMs > 0 && this.#world.clock() - server.openedAt > lifeMs;
    if (server.isOutdated || isOld || server.backend.closed || server.backend.mayBeCancelled) {
      this.drop(server);
      return;
    }
    const next = this.#waiting.first;
    if (next === undefined || this.#idle.length > 0) {
      this.#leased.delete(server);
      this.#keep(server);
      if (next !== undefined) this.serve();
      return;
    }
    this.#world.watch(server);
    this.#waiting.remove(next);
    this.#leased.set(server, next);
    next.granted(server);
  }

  /** Removes a connection that is closed or must be closed. */
  drop(server: ServerConnection): void {
    const at = this.#idle.indexOf(server);
    if (at >= 0) this.#idle.splice(at, 1);
    else if (!this.#leased.delete(server)) return;
    server.backend.close();
    this.#replace();
  }

  /** Opens a connection for waiting lessees. */
  #replace(): void {
    const { size } = this.#world.limits();
    if (this.#waiting.size > this.#opening && this.#mayGrow(size)) this.#open();
  }

  /** Gives free connections to those who have waited longest. */
  serve(): void {
    for (let lessee = this.#waiting.first; lessee !== undefined; lessee = this.#waiting.first) {
      const server = this.#lend(lessee);
      if (server === undefined) break;
      this.#waiting.remove(lessee);
      lessee.granted(server);
    }
    this.#replace();
  }

  /** Called once a second. */
  tick(): void {
    const limits = this.#world.limits();
    const now = this.#world.clock();
    while (limits.waitMs > 0) {
      const { first: lessee, since = now } = this.#waiting;
      if (lessee === undefined || now - since < limits.waitMs) break;
      this.#waiting.remove(lessee);
      this.timeouts++;
      lessee.refused(waitedTooLong(limits));
    }
    this.#replace();
    const mayBeStuck = this.#opening === 0 && this.#waiting.size > 0;
    if (mayBeStuck && isStuck(this) && this.#waiting.all().some((each) => each.holdsOther))
      this.#open();
    const since = this.waitingSince;
    const isLate = since !== undefined && now - since >= limits.reserveAfterMs;
    if (isLate && limits.reserve > 0 && this.#mayGrow(limits.size + limits.reserve)) this.#open();
    this.#closeIdle(limits, now);
    const wanted = this.size < limits.min && this.#world.isServing();
    if (wanted && this.#world.mayOpen()) this.#open();
  }

  /** Closes one idle connection, to make room for another pool. False when there is none. */
  closeOneIdle(): boolean {
    const server = this.#waiting.size > 0 ? undefined : this.#idle.shift();
    server?.backend.close();
    return server !== undefined;
  }

  #closeIdle({ min, idleMs, lifeMs }: PoolLimits, now: number): void {
    for (const server of [...this.#idle]) {
      const isOld = lifeMs > 0 && now - server.openedAt > lifeMs;
      const isUnused = idleMs > 0 && now - server.idleSince > idleMs && this.size > min;
      if (isOld || isUnused) this.drop(server);
    }
  }

  /** Closes idle connections now, and the others when their clients return them. */
  renew(): void {
    for (const server of this.#leased.keys()) server.isOutdated = true;
    for (const server of [...this.#idle]) this.drop(server);
  }

  get lessees(): Iterable<Lessee> {
    return this.#leased.values();
  }
}

/**
 * Whether there is a deadlock: all clients that hold a connection of this pool wait for a
 * connection of another pool, whose clients wait in their turn.
 */
function isStuck(pool: ServerPool, seen: Set<ServerPool> = new Set()): boolean {
  if (seen.has(pool)) return true;
  seen.add(pool);
  const { leasedCount, size } = pool;
  if (leasedCount === 0 || leasedCount < size) return false; // one is idle, or being opened
  for (const { awaits } of pool.lessees) {
    if (awaits === undefined || !isStuck(awaits, seen)) return false;
  }
  return true;
}

/** The statement fails, and the session goes on. */
export class WaitedTooLong extends PgpoolError {
  override readonly sqlstate = "53300";
}

const waitedTooLong = ({ size, waitMs }: PoolLimits) =>
  new WaitedTooLong("no server connection became free within query_wait_timeout", {
    detail: `All ${size} connections of this user, database and server were in use for ${waitMs / 1000} s.`,
    hint: "Raise default_pool_size, or look in SHOW pool_clients for sessions that keep theirs.",
  });
