/**
 * The connections to one server that clients of one user and database share. It decides which client gets
 * the next connection, when to open another one, and which clients have waited too long. The caller opens
 * the connections.
 */

import { AuthenticationFailed, PgpoolError } from "../../core/base/errors.ts";
import { isDenied, isFull } from "./login_refused.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { SessionSettings } from "./session_settings.ts";
import { type Waiter, WaitQueue } from "./wait_queue.ts";

/** How long a standby may have no room for any connection, in milliseconds. Then its clients read elsewhere. */
const FULL_MS = 500;
/** How long the statement of a client that has vanished may go on, in milliseconds. Then it is cancelled. */
const ABANDONED_MS = 1000;
/** The pause between attempts to reach a server that no client needs yet, in milliseconds. */
const PROBE_MS = 5000;
/** A client that waits so long for a connection may be in a deadlock with those that have one. */
const STALLED_MS = 2000;

/** A lease that needs a connection. */
export interface Lessee extends Waiter {
  /** The settings that the connection must have. A connection that has them already is preferred. */
  readonly settings: SessionSettings;
  /** An idle connection with this `lending` is preferred to all others. */
  readonly preferredLending?: number | undefined;
  /**
   * The pool for which its client waits; undefined when it does not wait, and so will return its
   * connection.
   */
  readonly awaits: ServerPool | undefined;
  /** The client waits for the next primary, which comes only when the transactions on a drained one have ended. */
  readonly awaitsDrain?: boolean;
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
  readonly checkMs: number;
};

/** The limits that the pool shares with others: those of its database and of its user. */
export interface PoolCaps {
  readonly areSet: boolean;
  /**
   * Whether the pool may open a connection for a waiting client, for which an idle one of another pool may be
   * closed. If not, `open` is called when it is the pool's turn.
   */
  mayOpen(pool: ServerPool): boolean;
  /** Whether the pool may have a connection for which no client waits. */
  hasRoom(pool: ServerPool): boolean;
  /** Whether a connection that a client returns must make room for one of another pool. */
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
  /** Connections may be opened that nobody needs at the moment. */
  isServing(): boolean;
  /** min_pool_size opens connections only while the pool has clients, and further ones may come. */
  keepsMin(): boolean;
  /** Whether clients can do without this server. */
  isStandby(): boolean;
  open(): Promise<ServerConnection>;
  /** Runs server_check_query. Never rejects. */
  check(server: ServerConnection): Promise<boolean>;
  /** It is idle from now on: `drop` when the server closes it. */
  watch(server: ServerConnection): void;
  /** Sends a cancel request for what it runs. */
  cancel(server: ServerConnection): void;
};

export class ServerPool {
  readonly #world: PoolWorld;
  /** The connection that was used last is the last one. */
  readonly #idle: ServerConnection[] = [];
  /** Who has each connection. An idle one keeps its entry, as a Map allocates when entries come and go. */
  readonly #all = new Map<ServerConnection, Lessee | undefined>();
  /** Connections that still run a statement of a client that has vanished, and since when. */
  readonly #abandoned = new Map<ServerConnection, number>();
  readonly #waiting = new WaitQueue<Lessee>();
  #opening = 0;
  /** Whether a returned connection may be one too many. It is a field, as each transaction reads it. */
  #mayHaveTooMany: boolean;
  /** The server has refused a connection since the last tick, so waiting clients are no reason to try again. */
  #isRefused = false;
  /** The server's last refusal, and the time of the first one since it has accepted a connection. */
  refusal: { readonly error: Error; readonly since: number } | undefined;
  /** Counts the calls of `renew`, which also concern connections that are being opened. */
  #renewals = 0;
  #probedAt = Number.NEGATIVE_INFINITY;
  /** The time for which clients have waited, since the caller has last set it to 0. */
  waitedMs = 0;
  /** The connection that was opened last; it may be closed by now. */
  newest: ServerConnection | undefined;
  /** Clients waited for longer than query_wait_timeout, since the start. */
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
  /** Whether a connection to the server is open, here or in a pool with which this one takes turns. */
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
  /** Since when the connection is idle that `closeOneIdle` would close. */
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

  /** Since when the client that came first waits. */
  get waitingSince(): number | undefined {
    return this.#waiting.since;
  }

  get isStalled(): boolean {
    const { since } = this.#waiting;
    return since !== undefined && this.#world.clock() - since >= STALLED_MS;
  }

  /** Takes an idle connection, unless others are already waiting. */
  take(lessee: Lessee): ServerConnection | undefined {
    if (this.#waiting.size > 0 || this.#idle.length === 0) return undefined;
    return this.#lend(lessee);
  }

  /**
   * The connection that `take` would return; undefined when in doubt. With no idle connection this is a guess, which
   * is safe because a statement is routed again after it has waited.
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

  /** Waits for a connection. `granted` or `refused` is called later, never before this function returns. */
  wait(lessee: Lessee): void {
    this.#waiting.add(lessee, this.#world.clock());
    const { size } = this.#world.limits();
    if (this.#waiting.size <= this.#opening || this.#isRefused) return;
    if (this.size < size || (lessee.holdsOther && isStuck(this))) this.#openIfAllowed();
  }

  /** The lessee no longer waits. */
  leave(lessee: Lessee): void {
    this.#waiting.remove(lessee);
  }

  /**
   * Whether a waiting client needs another connection, and the pool's own limits allow it. A deadlock gets one
   * beyond them.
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

  /** Whether the pool may have one more connection for which no client waits. */
  get hasRoom(): boolean {
    return this.size < this.#world.limits().size && this.#world.caps?.hasRoom(this) !== false;
  }

  /** Returns whether the server is known to accept this pool's connections. If not, one is opened now and then. */
  probe(): boolean {
    if (this.hasConnections) return true;
    if (!this.hasRoom) return this.isServed && this.refusal === undefined;
    const now = this.#world.clock();
    if (this.isOpening || now < this.#probedAt + PROBE_MS || !this.#world.isServing()) return false;
    this.#probedAt = now;
    this.open();
    return false;
  }

  /** Opens a connection, whatever the limits are. */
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

  /** A new connection. The server may have closed it since the log-in. */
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
   * A connection could not be opened. If others are in use, the lessees wait for these, and a full server
   * has room again when a client leaves. Otherwise they are refused.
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

  /** Returns a connection to the pool, or passes it on to the lessee that has waited longest. */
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
   * The client has vanished while its statement runs. The server would not notice a closed socket before that has ended, so the
   * connection counts until then.
   */
  abandon(server: ServerConnection): void {
    this.#abandoned.set(server, this.#world.clock());
    if (server.isOutdated) this.drop(server);
    else server.backend.leave(() => this.drop(server));
  }

  /** A lessee has ended its connection, and opened another one. */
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

  /** A lent connection no longer counts for the pool. It stays open until its lessee drops it. */
  dismiss(server: ServerConnection): void {
    if (!this.#all.delete(server)) return;
    this.#isRefused = false;
    this.#world.caps?.admit();
    if (this.wantsMore) this.#openIfAllowed();
  }

  /** Gives free connections to those who have waited longest. */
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

  /** A connection beyond the limits is for a deadlock. Any other client might keep it, so that one more would be needed. */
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
   * Ends a deadlock for which the caps have no room: of the waiting clients that hold another connection, the last
   * one is refused. False when there is none.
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

  /** Closes idle connections now, and the others when their clients return them. */
  renew(): void {
    this.#renewals++;
    this.#expire(() => true);
  }

  /** The same for connections to servers that the node's address no longer leads to. */
  closeRetired(): void {
    this.#expire(({ backend }) => backend.isRetired);
  }

  #expire(test: (server: ServerConnection) => boolean): void {
    for (const server of this.#all.keys()) server.isOutdated ||= test(server);
    for (const server of [...this.#idle, ...this.#abandoned.keys()].filter(test)) this.drop(server);
  }

  /** Whether a client that has a connection waits for nothing. Mostly the first one does. */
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

/** The index of the idle connection that suits the lessee best; -1 when there is none. */
function placeOfBest(idle: readonly ServerConnection[], lessee: Lessee): number {
  const { preferredLending, settings } = lessee;
  const last = idle.length - 1;
  if (preferredLending !== undefined)
    for (let at = last; at >= 0; at--) if (idle[at]?.lending === preferredLending) return at;
  for (let at = last; at >= 0; at--) if (idle[at]?.settings.key === settings.key) return at;
  return last;
}

/**
 * Whether there is a deadlock: all clients that hold a connection of this pool wait for a
 * connection of another pool, whose clients wait in their turn, or for a drain, which may wait for this pool.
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

/** The statement fails, and the session goes on. */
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
