/**
 * The transaction pool for one server, user and database. Handles queueing, growth and wait
 * timeouts. The caller opens the connections.
 */

import { AuthenticationFailed, BackendUnavailable, PgpoolError } from "../../core/base/errors.ts";
import { isDenied, isTooManyConnections } from "../backend/login_refused.ts";
import type { SessionSettings } from "../backend/session_settings.ts";
import type { WaitFailure } from "../stats/meter.ts";
import { bestIndex, type Chooser, lastSuitableIndex, suits } from "./connection_choice.ts";
import { ListenConnections } from "./listen/listen_connections.ts";
import { OverloadPolicy } from "./overload_policy.ts";
import type { ServerConnection } from "./server_connection.ts";
import { type GatedBorrower, StallGate } from "./stalls/stall_gate.ts";
import { WaitQueue } from "./wait_queue.ts";

/** How long a connection stays reserved for the call after an INSERT. */
export const RESERVATION_MS = 200;
/** How long a standby may reject all connections as too many before reads move elsewhere. */
const FULL_MS = 500;
/** How long a disconnected client's statement may run before it is canceled, without Terminate. */
const ABANDONED_MS = 1000;
/** Probe interval for a server that no client needs yet. */
const PROBE_MS = 5000;
/** A wait this long suggests a deadlock with the connection holders. */
const STALLED_MS = 2000;
/** Matching settings let at most this many clients overtake a waiter, during its first `OVERTAKE_MS`. */
const OVERTAKERS_MAX = 16;
const OVERTAKE_MS = 100;
/** How long others may pass a waiter that no idle connection suits. This limits the rate of replacements. */
const PATIENCE_MS = 50;

/** A lease that needs a connection. */
export interface Borrower extends GatedBorrower, Chooser {
  /** Only the preferred connection will do, so it waits for that one if an internal query has it. */
  readonly needsPreferred?: boolean;
  /** Undefined if the client is not waiting, and so will release its connection. */
  readonly awaitedPool: ServerPool | undefined;
  /** The client waits for the next primary, which comes only when the transactions on a drained one have ended. */
  readonly awaitsDrain?: boolean;
  /** The client holds a connection to another server. */
  readonly holdsOther: boolean;
  readonly isPinned?: boolean;
  /** It acquires for a login or a reconnection, not for a statement. */
  readonly isInternal?: boolean;
  /** It acquires for no client, so its wait is not reported and does not open the reserve. */
  readonly isBackground?: boolean;
  /** Whether max_waiting_clients applies: `refused` would fail only one statement. */
  canReject?(): boolean;
  /** It gets a released connection first, because it would otherwise open an extra one. */
  readonly hasPriority?: boolean;
  /** Whether it waits only to send a BEGIN. */
  readonly awaitsBegin?: boolean;
  /** Leaves the queue. The session defers the BEGIN if it can, and otherwise waits again. */
  retryBegin?(): void;
  onGranted(server: ServerConnection): void;
  refused(error: Error): void;
}

/** Numbers of connections, and times in milliseconds; 0 is no limit. */
export type PoolLimits = {
  readonly size: number;
  readonly min: number;
  readonly reserve: number;
  readonly reserveAfterMs: number;
  /** Extra connections while stalled statements hold others. 0 disables the `StallGate`. */
  readonly stallReserve: number;
  readonly waitMs: number;
  readonly maxWaiting: number;
  readonly idleMs: number;
  readonly lifeMs: number;
  readonly checkMs: number;
};

/** The limits that the pool shares with others: those of its database, user and server. */
export interface PoolCaps {
  isCapped(pool: ServerPool): boolean;
  /** Must be called whenever the pool's size changes. */
  onResize(pool: ServerPool): void;
  /**
   * Whether the pool may open a connection for a waiter, possibly evicting another pool's idle one.
   * If not, `open` is called when capacity is available.
   */
  mayOpen(pool: ServerPool): boolean;
  /** Like `mayOpen`, but the pool does not wait for capacity. */
  makeRoom(pool: ServerPool): boolean;
  /** The parameter that allows the pool no spare connection, if any. */
  reachedLimit(pool: ServerPool): string | undefined;
  /** See `ServerPool.mayAddListenConnection`. */
  mayAddListenConnection(pool: ServerPool): boolean;
  /** See `ServerPool.exceedsListenQuota`. */
  exceedsListenQuota(pool: ServerPool): boolean;
  /** Whether a released connection must be closed in favor of another pool. */
  mustClose(pool: ServerPool, server: ServerConnection): boolean;
  /** Whether a pool under one of its caps has an open connection. */
  isServed(pool: ServerPool): boolean;
  /** The pool closed a connection, so others may have room. */
  admit(pool: ServerPool): void;
}

type PoolDeps = {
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
  /** Called when a borrower leaves the queue, with or without a connection. */
  onWaitEnded?(ms: number, failure?: WaitFailure): void;
  /** Cancels the running statement. */
  cancel(server: ServerConnection): void;
};

/** How a client disconnected, and its query_timeout or 0. */
type Disconnect = { readonly hasSentTerminate: boolean; readonly queryTimeoutMs: number };

const withoutTerminate: Disconnect = { hasSentTerminate: false, queryTimeoutMs: 0 };

export class ServerPool {
  readonly #deps: PoolDeps;
  /** Most recently used last. */
  readonly #idle: ServerConnection[] = [];
  /**
   * Each connection's borrower. Idle ones keep their entry, since Map insertion and deletion
   * allocate.
   */
  readonly #all = new Map<ServerConnection, Borrower | undefined>();
  /** Connections still running a disconnected client's statement. */
  readonly #abandoned = new Map<
    ServerConnection,
    { cancelAt: number; hasSentTerminate: boolean }
  >();
  /** Leased connections that await their borrower's next request, with their expiry timers. */
  readonly #reserved = new Map<ServerConnection, ReturnType<typeof setTimeout>>();
  readonly listenConnections: ListenConnections = new ListenConnections(this);
  readonly #waiting = new WaitQueue<Borrower>();
  /** Its held borrowers enter `#waiting` later, with their original time. */
  readonly #stalls = new StallGate<Borrower>();
  readonly #overload = new OverloadPolicy();
  /** The members of `#waiting` that have priority. */
  readonly #priority = new Set<Borrower>();
  /** The members of `#waiting` that precede all others. See `expedite`. */
  readonly #urgent = new Set<Borrower>();
  /** The members of `#waiting` that serve no client. */
  readonly #background = new Set<Borrower>();
  /** Borrowers that wait outside the queue for one connection. See `Borrower.needsPreferred`. */
  readonly #claims = new Map<ServerConnection, Borrower>();
  /** The first waiter that idle connections have passed over. */
  #passed: { readonly borrower: Borrower; readonly until: number } | undefined;
  #patienceTimer: ReturnType<typeof setTimeout> | undefined;
  /** Waiters that are not statements, such as logins and background scans. */
  waitingInternalCount = 0;
  #opening = 0;
  /** Whether one of those will replace the pool's only connection. */
  #isReplacing = false;
  /** Dedicated login connections that count toward the limits. */
  #logins = 0;
  /**
   * Whether a released connection may exceed a limit. Cached because every transaction reads it.
   */
  #mayHaveExcess = true;
  /** Suppresses retries until the next tick after the server refuses a connection. */
  #isRefused = false;
  /** The latest refusal, and the time of the first in this series. */
  refusal: { readonly error: Error; readonly since: number } | undefined;
  /** Incremented by `recycle`, to invalidate connections that are still being opened. */
  #generation = 0;
  #hasOpenFailed = false;
  /** Whether a connection was closed to make room during the current `refusal`. */
  #hasMadeRoom = false;
  #probedAt = Number.NEGATIVE_INFINITY;
  /** The connection that was opened last; it may be closed by now. */
  newest: ServerConnection | undefined;
  /** Number of query_wait_timeout errors since startup. */
  timeouts = 0;
  /** Number of max_waiting_clients errors since startup. */
  rejections = 0;

  constructor(deps: PoolDeps) {
    this.#deps = deps;
  }

  get now(): number {
    return this.#deps.clock();
  }
  get size(): number {
    return this.#all.size + this.#opening + this.#logins;
  }
  get idleCount(): number {
    return this.#idle.length;
  }
  get leasedCount(): number {
    return this.#all.size - this.#idle.length;
  }
  get waitingCount(): number {
    return this.#waiting.size + this.#stalls.held.size;
  }
  /** Included in `waitingCount` and `waitingInternalCount`. */
  get waitingBackgroundCount(): number {
    return this.#background.size;
  }
  /** The connections that stalled statements hold, if those are limited. */
  get stalledCount(): number {
    return this.#stalls.stalledCount;
  }
  /** The normal size, plus the reserve for stalled connections. */
  get #targetSize(): number {
    const { size, stallReserve } = this.#deps.limits();
    return size + Math.min(this.#stalls.stalledCount, stallReserve);
  }
  get hasConnections(): boolean {
    return this.#all.size > 0;
  }
  /** Whether this pool, or one under the same cap, has an open connection. */
  get isServed(): boolean {
    return this.hasConnections || this.#deps.caps?.isServed(this) === true;
  }
  /** Whether clients have all the connections that the limits allow. */
  get isExhausted(): boolean {
    return this.#idle.length === 0 && this.isServed && !this.hasRoom;
  }
  /** Whether a new request would wait for a release. */
  get wouldWait(): boolean {
    if (this.#waiting.size > this.#opening) return true;
    return this.#idle.length === 0 && this.size >= this.#targetSize;
  }
  /** Whether it would wait for another client's connection. Background queries end soon. */
  get isFull(): boolean {
    if (!this.wouldWait) return false;
    const waitingClients = this.#waiting.size - this.#background.size;
    if (waitingClients !== this.#opening) return waitingClients > this.#opening;
    for (const borrower of this.#all.values()) if (borrower?.isBackground) return false;
    return true;
  }
  /** Connections in use, plus waiting clients. */
  get demand(): number {
    return this.leasedCount + this.#waiting.size;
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
    return this.size === 0 && this.waitingCount === 0;
  }

  /** The idle ones come first. */
  *connections(): Generator<ServerConnection> {
    yield* this.#idle;
    for (const [server, borrower] of this.#all) if (borrower !== undefined) yield server;
  }

  /** Enqueue time of the client that has waited longest. */
  get waitingSince(): number | undefined {
    const [queued, held] = [this.#waiting.sinceExcept(this.#background), this.#stalls.held.since];
    return held === undefined ? queued : Math.min(held, queued ?? held);
  }

  get isStalled(): boolean {
    const since = this.waitingSince;
    return since !== undefined && this.#deps.clock() - since >= STALLED_MS;
  }

  /** Acquires an idle connection unless others are waiting. */
  tryAcquire(borrower: Borrower): ServerConnection | undefined {
    if (this.#waiting.size > 0 || this.#idle.length === 0) return undefined;
    if (this.#stalls.isClosed && mayBeHeld(borrower)) return undefined;
    return this.#claimable(borrower) === undefined ? this.#acquireIdle(borrower) : undefined;
  }

  #claimable(borrower: Borrower): ServerConnection | undefined {
    if (borrower.needsPreferred !== true) return undefined;
    for (const [server, holder] of this.#all)
      if (holder?.isInternal && server.acquireId === borrower.preferredAcquireId) return server;
    return undefined;
  }

  /** Moves the borrower that claims the connection to the queue. */
  #endClaim(server: ServerConnection): void {
    const borrower = this.#claims.get(server);
    if (borrower === undefined) return;
    this.#claims.delete(server);
    this.#waiting.add(borrower, this.now);
    this.serve();
  }

  /**
   * The connection that `tryAcquire` would return; undefined if uncertain. With none idle this is a
   * guess, which is safe because a statement is rerouted after waiting.
   */
  peek(borrower: Borrower): ServerConnection | undefined {
    if (this.#idle.length === 0) return this.newest;
    const server = this.#idle[this.#bestIndex(borrower)];
    return server?.state.canApply(borrower.settings) ? server : undefined;
  }

  hasIdleWith({ key }: Borrower["settings"]): boolean {
    return this.#idle.some(({ state }) => state.settings.key === key);
  }

  #acquireIdle(borrower: Borrower, at = this.#bestIndex(borrower)): ServerConnection | undefined {
    const idle = this.#idle;
    const server = idle[at];
    if (server === undefined) return undefined;
    if (!server.state.canApply(borrower.settings)) {
      this.drop(server);
      return this.#acquireIdle(borrower);
    }
    if (at === idle.length - 1) idle.pop();
    else idle.splice(at, 1);
    this.#all.set(server, borrower);
    return server;
  }

  /** Checks an acquired connection that `needsCheck`. If the result is false it was dropped: acquire another. */
  async check(server: ServerConnection): Promise<boolean> {
    server.needsCheck = false;
    if (await this.#deps.check(server)) return true;
    // The others were probably dropped too, and each would cost another timeout.
    for (const each of [...this.#idle.filter(({ needsCheck }) => needsCheck), server])
      this.drop(each);
    return false;
  }

  /** Enqueues the borrower. `onGranted` or `refused` is never called synchronously. */
  wait(borrower: Borrower): void {
    const claimed = this.#claimable(borrower);
    if (claimed !== undefined) {
      this.#claims.set(claimed, borrower);
      return;
    }
    if (this.#stalls.isClosed && mayBeHeld(borrower)) {
      this.#stalls.held.add(borrower, this.now);
      // The session knows its statement only after it has asked for the connection.
      queueMicrotask(() => this.#onHeld(borrower));
      return;
    }
    this.#waiting.add(borrower, this.#deps.clock());
    if (borrower.hasPriority) this.#priority.add(borrower);
    if (borrower.isInternal) this.waitingInternalCount++;
    if (borrower.isBackground) this.#background.add(borrower);
    const { maxWaiting } = this.#deps.limits();
    const needsMore = this.#waiting.size > this.#opening && !this.#isRefused;
    const mayGrow = needsMore && this.size < this.#targetSize && !this.#awaitsPoll;
    if (mayGrow || (needsMore && borrower.holdsOther && isDeadlocked(this))) this.#openIfAllowed();
    if (this.#idle.length > 0) this.#serveLater();
    const queued = this.#waiting.size - this.waitingInternalCount - this.#opening;
    if (maxWaiting > 0 && queued > maxWaiting) queueMicrotask(() => this.#reject(borrower));
  }

  /** Separate, since a closure would make its caller allocate on every wait. */
  #serveLater(): void {
    queueMicrotask(() => this.serve());
  }

  /** A poll usually ends sooner than a login. Otherwise `checkTimeouts` opens the connection. */
  get #awaitsPoll(): boolean {
    return this.#waiting.size === this.#opening + 1 && this.borrowers.some(({ isPoll }) => isPoll);
  }

  /**
   * Serves a waiter that may cancel the statements that fill the pool. One connection beyond the
   * pool's size is opened if the caps allow it, and closed on the next release.
   */
  expedite(borrower: Borrower): void {
    const heldSince = this.#stalls.held.sinceOf(borrower);
    this.#stalls.held.remove(borrower);
    if (heldSince !== undefined) this.#waiting.add(borrower, heldSince);
    if (this.#waiting.sinceOf(borrower) === undefined) return;
    this.#urgent.add(borrower);
    this.#mayHaveExcess = true;
    this.openWanted();
  }

  get #firstUrgent(): Borrower | undefined {
    return this.#urgent.size === 0 ? undefined : this.#urgent.values().next().value;
  }

  #bestIndex(borrower: Borrower): number {
    const at = bestIndex(this.#idle, borrower);
    return at >= 0 || this.#idle.length === 0
      ? at
      : lastSuitableIndex(this.#idle, borrower, this.now);
  }

  /**
   * No idle connection suits the first waiter. Serves those after it, and replaces connections for
   * waiters that cannot expect a suitable one soon.
   */
  #serveUnsuited(): void {
    let unserved = 0;
    const leading = this.#waiting.leading(OVERTAKERS_MAX);
    const mayServeOther = () =>
      leading.some(
        (each) => this.#waiting.sinceOf(each) !== undefined && this.#bestIndex(each) >= 0,
      );
    for (const borrower of leading) {
      if (this.#idle.length === 0) return;
      if (this.#waiting.sinceOf(borrower) === undefined) continue;
      if (this.#tryGrant(borrower, this.#bestIndex(borrower))) continue;
      if (++unserved <= this.#opening) continue;
      if (this.#isRefused) this.#serveWithoutOpening(borrower);
      else if (this.hasRoom) continue;
      else if (this.#isPatient(borrower) && (this.#hasLeasedFor(borrower) || mayServeOther()))
        continue;
      else if (!this.#tryGrantKept(borrower)) this.#replaceIdle();
    }
  }

  /** Also grants a connection that is kept for others. */
  #tryGrantKept(borrower: Borrower): boolean {
    return this.#tryGrant(borrower, lastSuitableIndex(this.#idle, borrower, Infinity));
  }

  /** The server may refuse the new connection, so few are at stake at a time, and never the last one. */
  #replaceIdle(): void {
    const server = this.#idle[0] as ServerConnection;
    if (this.#opening >= this.#deps.limits().size / 4) return;
    if (this.#all.size > 1 || this.#deps.caps?.reachedLimit(this) !== undefined) this.drop(server);
    else if (!this.isOpening) this.open(server);
  }

  /** The server refuses new connections. On an unfit one, only statements that could tell fail. */
  #serveWithoutOpening(borrower: Borrower): void {
    const { refusal, now } = this;
    if (this.#tryGrantKept(borrower)) return;
    const at = this.#idle.findLastIndex((server) => server.mayServe(borrower));
    const isFull = refusal !== undefined && isTooManyConnections(refusal.error);
    // One attempt to make room. Another application may take it.
    if (at < 0 || (isFull && !this.#hasMadeRoom && this.#all.size > 1)) {
      this.#hasMadeRoom = true;
      this.drop(this.#idle[0] as ServerConnection);
    } else if (!isFull || now - refusal.since >= STALLED_MS) this.#tryGrant(borrower, at);
  }

  /** Waiters run out of patience one at a time, so that a long queue does not replace all connections. */
  #isPatient(borrower: Borrower): boolean {
    const passed = this.#passed;
    if (passed !== undefined && this.#waiting.sinceOf(passed.borrower) !== undefined)
      return passed.borrower !== borrower || this.now < passed.until;
    this.#passed = { borrower, until: this.now + PATIENCE_MS };
    this.#patienceTimer ??= setTimeout(() => this.serve(), PATIENCE_MS + 1);
    this.#patienceTimer.refresh();
    return true;
  }

  #hasLeasedFor(borrower: Borrower): boolean {
    for (const [server, holder] of this.#all)
      if (holder !== undefined && suits(server, borrower, this.now)) return true;
    return false;
  }

  /** max_waiting_clients applies to each queue separately, so that held statements displace no others. */
  #onHeld(borrower: Borrower): void {
    const { maxWaiting } = this.#deps.limits();
    this.#admit([borrower]);
    const queue = this.#queueOf(borrower);
    if (maxWaiting > 0 && queue !== undefined && queue.size - this.#opening > maxWaiting)
      this.#reject(borrower);
  }

  #admit(borrowers: readonly Borrower[]): void {
    const { held } = this.#stalls;
    const [{ size }, { now }] = [this.#deps.limits(), this];
    for (const borrower of borrowers) {
      const since = held.sinceOf(borrower);
      if (since === undefined) continue;
      // The first statement of a transaction shows whether it would stall.
      if (borrower.awaitsBegin) borrower.retryBegin?.();
      if (held.sinceOf(borrower) === undefined || !this.#stalls.tryAdmit(borrower, size, now))
        continue;
      held.remove(borrower);
      this.#waiting.add(borrower, since);
    }
    this.serve();
  }

  /** The borrower has released this connection, or without one has lost it or left the queue. */
  #onAdmissionEnded(borrower: Borrower | undefined, released?: ServerConnection): void {
    if (!this.#stalls.isClosed || borrower === undefined) return;
    if (this.#stalls.onEnd(borrower, this.now, released) && this.#stalls.held.size > 0)
      this.#admitHeldLater();
  }

  /** Separate, since a closure would make its caller allocate on every release. */
  #admitHeldLater(): void {
    queueMicrotask(() => this.#admit(this.#stalls.held.all()));
  }

  #checkStalls({ size, stallReserve }: PoolLimits, now: number): void {
    const stalls = this.#stalls;
    const wasClosed = stalls.isClosed;
    if (!wasClosed && (stallReserve === 0 || this.#waiting.size <= this.#opening)) {
      stalls.clearSamples();
      return;
    }
    stalls.sample(stallReserve === 0 ? [] : this.#all, this.#waiting, size, now);
    if (stalls.isClosed && !wasClosed) {
      for (const borrower of this.#waiting.all().filter(mayBeHeld)) {
        if (this.#urgent.has(borrower)) continue;
        const since = this.#waiting.sinceOf(borrower) ?? now;
        this.#waiting.remove(borrower);
        stalls.held.add(borrower, since);
      }
    }
    this.#mayHaveExcess ||= wasClosed;
    if (stalls.held.size > 0) this.#admit(stalls.held.all());
  }

  #queueOf(borrower: Borrower): WaitQueue<Borrower> | undefined {
    if (this.#waiting.sinceOf(borrower) !== undefined) return this.#waiting;
    return this.#stalls.held.sinceOf(borrower) === undefined ? undefined : this.#stalls.held;
  }

  #reject(borrower: Borrower): void {
    if (this.#urgent.has(borrower)) return;
    if (borrower.canReject?.() !== true || this.#queueOf(borrower) === undefined) return;
    this.#endWait(borrower, this.now, "rejections");
    borrower.refused(queueFull);
  }

  /** A wait that pgpool has rerouted says nothing about the client's timeout. */
  cancelWait(borrower: Borrower, { isRerouted = false } = {}): void {
    for (const [server, each] of this.#claims) if (each === borrower) this.#claims.delete(server);
    const { now } = this;
    const since = this.#waiting.sinceOf(borrower);
    if (since !== undefined && !borrower.isInternal && !isRerouted)
      this.#overload.onWaitCanceled(now - since, now);
    this.#endWait(borrower, now);
    this.#onAdmissionEnded(borrower);
  }

  /**
   * Whether a waiter needs a new connection and the pool's limits allow it. A deadlock may exceed
   * them.
   */
  get wantsMore(): boolean {
    if (this.#waiting.size <= this.#opening || this.#isRefused) return false;
    const { reserve, reserveAfterMs } = this.#deps.limits();
    const since = this.#waiting.sinceExcept(this.#background);
    const mayUseReserve = since !== undefined && this.#deps.clock() - since >= reserveAfterMs;
    if (this.size < this.#targetSize + (mayUseReserve ? reserve : 0)) return true;
    if (this.#urgent.size > 0 && !this.isOpening && !this.#isOversized) return true;
    return isDeadlocked(this) && this.#waiting.all().some((each) => each.holdsOther);
  }

  #openIfAllowed(): void {
    if (this.#deps.caps?.mayOpen(this) !== false) this.open();
  }

  #onResize(): void {
    this.#deps.caps?.onResize(this);
  }

  /** Counts a login's connection until `endLogin`. False if the limits do not allow it. */
  tryBeginLogin(): boolean {
    if (this.size >= this.#deps.limits().size || this.#deps.caps?.makeRoom(this) === false)
      return false;
    this.#logins++;
    this.#onResize();
    return true;
  }

  endLogin(): void {
    this.#logins--;
    this.#onResize();
    queueMicrotask(() => this.openWanted()); // the caller may first add its connection
  }

  /** Whether the pool may add a spare connection. */
  get hasRoom(): boolean {
    return (
      this.size < this.#deps.limits().size && this.#deps.caps?.reachedLimit(this) === undefined
    );
  }

  /**
   * Whether the server is known to accept this pool's connections. If not, periodically tries to
   * open one.
   */
  probe(): boolean {
    if (this.hasConnections) return true;
    if (!this.hasRoom) return this.isServed && this.refusal === undefined;
    const now = this.#deps.clock();
    if (this.isOpening || now < this.#probedAt + PROBE_MS || !this.#deps.isServing()) return false;
    this.#probedAt = now;
    this.open();
    return false;
  }

  /** Like `probe`, but assumes that the server accepts connections until one has failed. */
  probeAfterFailure(): boolean {
    return !this.#hasOpenFailed || this.probe();
  }

  /** Opens a connection regardless of limits. If that succeeds, `replaced` is closed. */
  open(replaced?: ServerConnection): void {
    this.#opening++;
    this.#onResize();
    const generation = this.#generation;
    this.#isReplacing ||= replaced !== undefined;
    this.#deps.open().then(
      (server) => {
        // While this one still counts, closing the other opens no further one.
        if (replaced !== undefined) this.#expire((each) => each === replaced);
        this.#endOpening(replaced);
        const isNeeded = this.#waiting.size > 0 || this.#deps.isServing();
        if (!isNeeded || generation !== this.#generation) server.backend.close();
        this.add(server);
        if (server.backend.closed) this.#deps.caps?.admit(this);
      },
      (error: Error) => {
        this.#endOpening(replaced);
        this.#onResize();
        this.#onOpenFailed(error);
      },
    );
  }

  #endOpening(replaced: ServerConnection | undefined): void {
    this.#opening--;
    if (replaced !== undefined) this.#isReplacing = false;
  }

  /** Adds a new connection, which the server may already have closed. */
  add(server: ServerConnection): void {
    if (server.backend.isRetired) server.backend.close();
    if (!server.backend.closed) {
      this.refusal = undefined;
      this.#isRefused = this.#hasOpenFailed = this.#hasMadeRoom = false;
      this.newest = server;
      this.#addIdle(server);
    }
    this.#onResize();
    this.serve();
  }

  #addIdle(server: ServerConnection): void {
    if (this.#all.get(server)?.isPoll) this.#idle.splice(-1, 0, server);
    else {
      server.idleSince = this.#deps.clock();
      this.#idle.push(server);
    }
    this.#all.set(server, undefined);
    this.#deps.watch(server);
  }

  /**
   * Waiters stay queued if the pool has other connections or a full server may free one. Otherwise
   * they are rejected.
   */
  #onOpenFailed(error: Error): void {
    const now = this.#deps.clock();
    const since = this.refusal?.since ?? now;
    this.#hasOpenFailed = true;
    if (isDenied(error) || isTooManyConnections(error)) this.refusal = { error, since };
    const shouldFailFast =
      now - since >= FULL_MS && !this.isServed && !this.isOpening && this.#deps.isStandby();
    const isReachable = error instanceof AuthenticationFailed;
    const hasOthers = this.#all.size > this.listenConnections.size;
    this.#isRefused =
      isReachable && (hasOthers || (isTooManyConnections(error) && !shouldFailFast));
    if (this.#isRefused) {
      this.serve();
      return;
    }
    const all = this.#waiting.all();
    for (const borrower of all) this.#endWait(borrower, now);
    for (const borrower of all) this.#onAdmissionEnded(borrower);
    for (const borrower of all) borrower.refused(error);
  }

  /** Keeps a clean connection for its borrower. `onTimeout` must call `unreserve`. */
  reserve(server: ServerConnection, onTimeout: () => void): void {
    if (!isReusable(server) || !this.has(server)) {
      this.drop(server);
      return;
    }
    this.#reserved.set(server, setTimeout(onTimeout, RESERVATION_MS));
    this.#deps.watch(server);
  }

  /** Returns false if the connection was dropped. Otherwise the borrower must use or release it. */
  unreserve(server: ServerConnection): boolean {
    clearTimeout(this.#reserved.get(server));
    return this.#reserved.delete(server);
  }

  /** Hands the connection to a waiter, or returns it to the pool. */
  release(server: ServerConnection): void {
    const holder = this.#all.get(server);
    if (holder === undefined) return;
    this.#onAdmissionEnded(holder, server);
    const { lifeMs, waitMs } = this.#deps.limits();
    const now = this.#deps.clock();
    const isExpired = server.hasExpired(lifeMs, now);
    const isUsable = !isExpired && isReusable(server) && !this.#abandoned.has(server);
    if (!isUsable || (this.#mayHaveExcess && this.#isExcess(server))) {
      this.drop(server);
      return;
    }
    const claimant = this.#claims.size > 0 ? this.#claims.get(server) : undefined;
    const next =
      claimant ??
      this.#firstUrgent ??
      this.#priorityWaiterFor(server) ??
      this.#overload.next(this.#waiting, now, waitMs) ??
      this.#waiterFor(server, now);
    const hasChoice = claimant === undefined && this.#idle.length > 0;
    if (
      next === undefined ||
      hasChoice ||
      !suits(server, next, now) ||
      !server.state.canApply(next.settings)
    ) {
      this.#addIdle(server);
      if (claimant !== undefined) this.#endClaim(server);
      else if (next !== undefined) this.serve();
      return;
    }
    if (claimant !== undefined) this.#claims.delete(server);
    this.#deps.watch(server);
    this.#endWait(next, now);
    this.#all.set(server, next);
    next.onGranted(server);
  }

  /** Never twice in a row, so that other waiters are not starved. */
  #priorityWaiterFor(server: ServerConnection): Borrower | undefined {
    if (this.#priority.size === 0 || this.#all.get(server)?.hasPriority) return undefined;
    return this.#priority.values().next().value;
  }

  /** Prefers a waiter with the connection's settings, which needs no setup. */
  #waiterFor({ state: { settings } }: ServerConnection, now: number): Borrower | undefined {
    const { first, since = now } = this.#waiting;
    if (first === undefined || first.settings === settings || now - since >= OVERTAKE_MS)
      return first;
    for (let offset = 1; offset <= OVERTAKERS_MAX; offset++) {
      const waiter = this.#waiting.afterFirst(offset);
      if (waiter?.settings === settings) return waiter;
    }
    return first;
  }

  #endWait(waiter: Borrower, now: number, failure?: WaitFailure): void {
    const queue = this.#queueOf(waiter);
    const since = queue?.sinceOf(waiter);
    if (queue === undefined || since === undefined) return;
    queue.remove(waiter);
    if (waiter.hasPriority) this.#priority.delete(waiter);
    if (this.#urgent.size > 0) this.#urgent.delete(waiter);
    if (waiter.isInternal) this.waitingInternalCount--;
    if (waiter.isBackground) {
      this.#background.delete(waiter);
      return;
    }
    if (failure !== undefined) this[failure]++;
    if (failure !== undefined) this.#onAdmissionEnded(waiter);
    this.#deps.onWaitEnded?.(now - since, failure);
  }

  #isExcess(server: ServerConnection): boolean {
    return this.#deps.caps?.mustClose(this, server) === true || this.#isOversized;
  }

  /** A deadlock or a reload has left more connections than the pool may have. */
  get #isOversized(): boolean {
    const { size, reserve, stallReserve } = this.#deps.limits();
    const replacing = Number(this.#isReplacing);
    return this.size - replacing > size + reserve + (this.#stalls.isClosed ? stallReserve : 0);
  }

  /**
   * The client disconnected mid-statement. The server would not notice a closed socket until the
   * statement ends, so the connection counts until then.
   */
  abandon(server: ServerConnection, disconnect?: Disconnect): void {
    this.markAbandoned(server, disconnect);
    if (server.isOutdated) this.drop(server);
    else server.backend.terminate(() => this.drop(server));
  }

  /** Like `abandon`, but the borrower may still send. The connection is never reused. */
  markAbandoned(
    server: ServerConnection,
    { hasSentTerminate, queryTimeoutMs }: Disconnect = withoutTerminate,
  ): void {
    // PostgreSQL completes statements sent before Terminate, so only query_timeout cancels those.
    const cancelAt = this.now + (hasSentTerminate ? queryTimeoutMs || Infinity : ABANDONED_MS);
    if (!this.#abandoned.has(server)) this.#abandoned.set(server, { cancelAt, hasSentTerminate });
  }

  /** Replaces a connection that its borrower has terminated. */
  replace(ended: ServerConnection, server: ServerConnection): void {
    this.#all.set(server, this.#all.get(ended));
    this.#all.delete(ended);
    this.#onResize();
    this.newest = server;
    ended.backend.close();
  }

  /** Gives a leased connection to the pool's listeners. */
  assignToListeners(server: ServerConnection, settings: SessionSettings): void {
    this.#all.set(server, {
      settings,
      awaitedPool: this, // deadlock detection must not expect a release
      holdsOther: false,
      onGranted() {},
      refused() {},
    });
  }

  /** Whether another shared LISTEN connection would leave at least one for statements. */
  get mayAddListenConnection(): boolean {
    if (this.listenConnections.size + 1 >= this.#deps.limits().size) return false;
    return this.#deps.caps?.mayAddListenConnection(this) !== false;
  }

  /** Whether shared and dedicated LISTEN connections take more than half of a connection limit. */
  get exceedsListenQuota(): boolean {
    if (this.listenConnections.totalCount > this.#deps.limits().size / 2) return true;
    return this.#deps.caps?.exceedsListenQuota(this) === true;
  }

  has(server: ServerConnection): boolean {
    return this.#all.has(server);
  }

  /** Removes a connection that is closed or must be closed. */
  drop(server: ServerConnection): void {
    if (this.#abandoned.get(server)?.hasSentTerminate === false && !server.backend.closed)
      this.#deps.cancel(server);
    this.#abandoned.delete(server);
    const at = this.#idle.indexOf(server);
    if (at >= 0) this.#idle.splice(at, 1);
    server.backend.close();
    this.#onAdmissionEnded(this.#all.get(server));
    if (!this.#all.delete(server)) return;
    this.unreserve(server);
    this.#isRefused = false;
    this.#onResize();
    this.#deps.caps?.admit(this);
    this.#endClaim(server);
    if (this.wantsMore) this.#openIfAllowed();
  }

  /** Assigns idle connections to waiters. */
  serve(): void {
    let borrower = this.#next;
    while (borrower !== undefined && this.#tryGrant(borrower, this.#bestIndex(borrower)))
      borrower = this.#next;
    if (this.#idle.length > 0 && this.#waiting.size > 0) this.#serveUnsuited();
    if (this.#waiting.size > this.#opening && this.size < this.#targetSize && !this.#isRefused)
      this.#openIfAllowed();
  }

  #tryGrant(borrower: Borrower, idleIndex: number): boolean {
    const server = this.#acquireIdle(borrower, idleIndex);
    if (server === undefined) return false;
    this.#endWait(borrower, this.#deps.clock());
    borrower.onGranted(server);
    return true;
  }

  /**
   * A connection beyond the limits must go to a deadlocked client. Another client might hold it,
   * requiring yet another.
   */
  get #next(): Borrower | undefined {
    const isExtra = this.#idle.length > 0 && this.#isOversized;
    const holder = isExtra ? this.#waiting.all().find((each) => each.holdsOther) : undefined;
    const { waitMs } = this.#deps.limits();
    return (
      this.#firstUrgent ??
      holder ??
      this.#overload.next(this.#waiting, this.now, waitMs) ??
      this.#waiting.first
    );
  }

  /** Called several times a second. */
  checkTimeouts(): void {
    const limits = this.#deps.limits();
    const now = this.#deps.clock();
    this.#expireWaits(this.#waiting, limits, now);
    this.#expireWaits(this.#stalls.held, limits, now);
    this.#checkStalls(limits, now);
    if (this.#idle.length > 0 && this.#waiting.size > 0) this.serve();
    this.openWanted();
    this.#ageIdle(limits, now);
  }

  #expireWaits(queue: WaitQueue<Borrower>, limits: PoolLimits, now: number): void {
    while (limits.waitMs > 0) {
      const { first: borrower, since = now } = queue;
      if (borrower === undefined || now - since < limits.waitMs) break;
      this.#endWait(borrower, now, "timeouts");
      const cap = this.size < limits.size ? this.#deps.caps?.reachedLimit(this) : undefined;
      borrower.refused(queue === this.#waiting ? acquireTimeout(limits, cap) : heldTimeout(limits));
    }
  }

  /** Called once a second. */
  tick(): void {
    const limits = this.#deps.limits();
    const now = this.#deps.clock();
    this.#isRefused = false;
    this.checkTimeouts();
    for (const [server, { cancelAt }] of this.#abandoned)
      if (now >= cancelAt) this.#deps.cancel(server);
    const mayFill =
      this.#deps.isServing() && this.#deps.keepsMin() && !isDenied(this.refusal?.error);
    while (mayFill && this.size < limits.min && this.hasRoom) this.open();
    this.#mayHaveExcess = this.#deps.caps?.isCapped(this) === true || this.#isOversized;
  }

  /** Opens the reserve for all waiting clients at once, or one connection for a deadlock. */
  openWanted(): void {
    for (let before = -1; this.size > before && this.wantsMore; this.#openIfAllowed())
      before = this.size;
  }

  /** Closes the connection that has been idle longest, to make room for another pool. */
  closeOneIdle(): void {
    this.removeOneIdle()?.backend.close();
  }

  /** Like `closeOneIdle`, but the caller closes it. */
  removeOneIdle(): ServerConnection | undefined {
    const server = this.#idle.shift();
    if (server === undefined) return undefined;
    this.#all.delete(server);
    this.#onResize();
    return server;
  }

  /**
   * Breaks a deadlock at a cap by rejecting the newest waiter that holds another connection. False
   * if there is none.
   */
  refuseOneHolder(): boolean {
    const borrower = this.#waiting.all().findLast((each) => each.holdsOther);
    if (borrower === undefined) return false;
    this.#endWait(borrower, this.now);
    borrower.refused(deadlock(this.#deps.caps?.reachedLimit(this)));
    return true;
  }

  #ageIdle({ min, idleMs, lifeMs, checkMs }: PoolLimits, now: number): void {
    for (const server of [...this.#idle]) {
      const isExpired = server.hasExpired(lifeMs, now);
      const isUnused = idleMs > 0 && now - server.idleSince > idleMs && this.size > min;
      if (isExpired || isUnused || this.#isOversized) this.drop(server);
      else server.needsCheck = checkMs > 0 && now - server.idleSince >= checkMs;
    }
  }

  /** Closes idle connections now, and the others on release. */
  recycle(): void {
    this.#generation++;
    // A poll would open a connection that no client needs, perhaps to a server that they have left.
    for (const poll of this.#waiting.all().filter(({ isPoll }) => isPoll)) {
      this.#endWait(poll, this.now);
      poll.refused(new BackendUnavailable("the pool's connections are being closed"));
    }
    this.#expire(() => true);
  }

  /** Like `recycle`, for connections to replaced servers. */
  closeRetired(): void {
    this.#expire(({ backend }) => backend.isRetired);
  }

  #expire(test: (server: ServerConnection) => boolean): void {
    for (const server of this.#all.keys()) if (test(server)) server.markOutdated();
    const unused = [...this.#idle, ...this.#reserved.keys(), ...this.#abandoned.keys()];
    for (const server of unused.filter(test)) this.drop(server);
  }

  /** Whether any borrower is not blocked. Usually true of the first. */
  get hasActiveBorrower(): boolean {
    if (this.#reserved.size > 0) return true; // reservations expire
    for (const borrower of this.#all.values())
      if (
        borrower !== undefined &&
        borrower.awaitedPool === undefined &&
        borrower.awaitsDrain !== true
      )
        return true;
    return false;
  }

  get borrowers(): readonly Borrower[] {
    return [...this.#all.values()].filter((borrower) => borrower !== undefined);
  }
}

/** A client that holds a connection, or that others wait for, could be part of the stall's cause. */
const mayBeHeld = ({ isInternal, hasPriority, holdsOther }: Borrower): boolean =>
  !isInternal && !hasPriority && !holdsOther;

const isReusable = ({ isOutdated, backend }: ServerConnection): boolean =>
  !isOutdated && !backend.closed && !backend.mayBeCancelled;

/**
 * Whether every borrower waits for another deadlocked pool, or for a drain that may be waiting for
 * this pool.
 */
function isDeadlocked(pool: ServerPool, seen?: Set<ServerPool>): boolean {
  if (seen?.has(pool)) return true;
  const { leasedCount, size } = pool;
  if (leasedCount === 0 || leasedCount < size) return false; // one is idle, or being opened
  if (pool.hasActiveBorrower) return false;
  const all = (seen ?? new Set<ServerPool>()).add(pool);
  return pool.borrowers.every(
    ({ awaitedPool, awaitsDrain }) =>
      awaitsDrain === true || (awaitedPool !== undefined && isDeadlocked(awaitedPool, all)),
  );
}

/** Fails the statement but not the session. */
export class AcquireTimeout extends PgpoolError {
  override readonly sqlstate = "53300";
}

/** Also ends the session if disconnect_on_wait_timeout is on. */
export class QueryWaitTimeout extends AcquireTimeout {
  constructor(report: { readonly detail: string; readonly hint?: string }) {
    super("no server connection became free within query_wait_timeout", {
      ...report,
      condition: "query_wait_timeout",
    });
  }
}

const acquireTimeout = ({ size, waitMs }: PoolLimits, cap: string | undefined) =>
  new QueryWaitTimeout({
    detail: cap
      ? `All connections that ${cap} allows were in use for ${waitMs / 1000} s.`
      : `All ${size} connections of this user, database and server were in use for ${waitMs / 1000} s.`,
    hint: `Raise ${cap ?? "default_pool_size or the pool_size in pools_file"}, or check SHOW pool_clients for pinned sessions.`,
  });

const heldTimeout = ({ waitMs }: PoolLimits) =>
  new QueryWaitTimeout({
    detail: `Similar statements held their connections without progress for ${waitMs / 1000} s.`,
    hint: "They may be waiting for a lock. Run pgpool doctor.",
  });

const queueFull = new AcquireTimeout("too many clients are waiting for a server connection", {
  detail: "The queue of this user, database and server has reached max_waiting_clients.",
  hint: "Try again later.",
});

const deadlock = (cap = "the pool") =>
  new AcquireTimeout("deadlock detected while waiting for a server connection", {
    detail: `All connections that ${cap} allows are held by sessions that are waiting for each other.`,
    hint: "Roll back, and try the transaction again.",
  });
