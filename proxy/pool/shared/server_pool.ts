/**
 * The pool for one server, user and database. It assigns connections to borrowers. Its parts own
 * the queue, the limits, and the opening and closing of connections.
 */
import type { Borrower } from "./borrower.ts";
import { AbandonedConnections } from "./connections/abandoned_connections.ts";
import { canAssign } from "./connections/connection_choice.ts";
import { ConnectionCloser } from "./connections/connection_closer.ts";
import { OpenFailures } from "./connections/open_failures.ts";
import { PoolConnections } from "./connections/pool_connections.ts";
import { PoolGrowth, type PoolServer } from "./connections/pool_growth.ts";
import type { ServerConnection } from "./connections/server_connection.ts";
import { ListenConnections } from "./listen/listen_connections.ts";
import { PoolCapacity } from "./pool_capacity.ts";
import { noCaps, type PoolCaps, type PoolLimits } from "./pool_limits.ts";
import { IncompatibleWaiters } from "./queue/incompatible_waiters.ts";
import { WaitFailures } from "./queue/wait_failures.ts";
import { type OnWaitEnded, Waiters } from "./queue/waiters.ts";
import type { LockChecks } from "./stalls/lock_evictor.ts";
import { StallReserve } from "./stalls/stall_reserve.ts";

interface PoolDeps extends PoolServer {
  readonly limits: () => PoolLimits;
  readonly clock: () => number;
  readonly capsOf?: (pool: ServerPool) => PoolCaps;
  /** Runs server_check_query. Never rejects. */
  readonly check: (server: ServerConnection) => Promise<boolean>;
  /** Cancels the running statement. */
  readonly cancel: (server: ServerConnection) => void;
  readonly lockChecks: LockChecks;
  readonly onWaitEnded?: OnWaitEnded;
}

export class ServerPool {
  readonly connections: PoolConnections;
  readonly abandoned: AbandonedConnections;
  readonly listenConnections: ListenConnections;
  readonly capacity: PoolCapacity;
  readonly growth: PoolGrowth;
  readonly openFailures = new OpenFailures();
  readonly closer: ConnectionCloser;
  readonly waiters: Waiters;
  readonly waitFailures: WaitFailures;
  readonly stalls: Pick<StallReserve, "isActive" | "stalledCount" | "owns">;
  readonly #stallReserve: StallReserve;
  readonly #incompatibleWaiters: IncompatibleWaiters;
  readonly #caps: PoolCaps;
  readonly #deps: PoolDeps;

  constructor(deps: PoolDeps) {
    const { clock, limits, lockChecks } = deps;
    const { openFailures: failures } = this;
    const serve = () => this.#serve();
    const caps = deps.capsOf?.(this) ?? noCaps;
    const connections = new PoolConnections(clock);
    const waiters = new Waiters(clock, deps.onWaitEnded);
    const { queue } = waiters;
    const onShrunk = () => this.capacity.expectExcess();
    const stalls = new StallReserve({
      waiters,
      connections,
      lockChecks,
      clock,
      limits,
      serve,
      onShrunk,
    });
    this.#deps = deps;
    this.#caps = caps;
    this.stalls = stalls;
    this.#stallReserve = stalls;
    this.connections = connections;
    this.waiters = waiters;
    this.abandoned = new AbandonedConnections(clock, deps.cancel);
    this.listenConnections = new ListenConnections({
      clock,
      has: (server) => connections.has(server),
      assignToListeners: (server, settings) => this.#assignInternally(server, settings),
      release: (server) => this.release(server),
      drop: (server) => this.closer.drop(server),
    });
    this.capacity = new PoolCapacity({
      connections,
      waiters,
      stalls,
      failures,
      listenConnections: this.listenConnections,
      caps,
      clock,
      limits,
    });
    const { capacity } = this;
    this.waitFailures = new WaitFailures({ waiters, connections, stalls, caps, clock, limits });
    this.closer = new ConnectionCloser({
      connections,
      abandoned: this.abandoned,
      capacity,
      caps,
      check: deps.check,
      isIdleAwaited: () => queue.size > 0 && !stalls.ownsIdle,
      onDropped: (server, waiter) => this.#onDropped(server, waiter),
    });
    this.growth = new PoolGrowth({
      server: deps,
      connections,
      failures,
      capacity,
      queue,
      listenConnections: this.listenConnections,
      caps,
      clock,
      limits,
      serve,
      refuseWaiters: (error) => this.waitFailures.refuseAll(error),
      onReplaced: (server) => this.closer.expire((each) => each === server),
    });
    this.#incompatibleWaiters = new IncompatibleWaiters({
      queue: {
        leading: (count) => (stalls.ownsIdle ? stalls : queue).leading(count),
        has: (borrower) => (stalls.ownsIdle ? stalls.isEligible(borrower) : queue.has(borrower)),
      },
      connections,
      failures,
      capacity,
      growth: this.growth,
      closer: this.closer,
      caps,
      clock,
      limits,
      tryGrant: (borrower, idleIndex) => this.#tryGrant(borrower, idleIndex),
      onOvertakeTimeout: serve,
    });
  }

  get now(): number {
    return this.#deps.clock();
  }

  /** No client uses the pool, and it has no connections. */
  get isEmpty(): boolean {
    return this.connections.size === 0 && this.waiters.count === 0;
  }

  /** Acquires an idle connection unless others are waiting. */
  tryAcquire(borrower: Borrower): ServerConnection | undefined {
    if (this.waiters.queue.size > 0 || this.connections.idleCount === 0) return undefined;
    if (this.#stallReserve.isActive) return undefined; // the statement is not known yet
    return this.connections.neededBy(borrower) === undefined
      ? this.#acquireIdle(borrower)
      : undefined;
  }

  #acquireIdle(
    borrower: Borrower,
    at = this.connections.bestIdleIndex(borrower),
  ): ServerConnection | undefined {
    const server = this.connections.idle[at];
    if (server === undefined) return undefined;
    if (!server.state.canApply(borrower.settings)) {
      this.closer.drop(server);
      return this.#acquireIdle(borrower);
    }
    this.connections.leaseIdle(at, borrower);
    return server;
  }

  /** Enqueues the borrower. `onGranted` or `refused` is never called synchronously. */
  wait(borrower: Borrower): void {
    const needed = this.connections.neededBy(borrower);
    if (needed !== undefined && borrower.affinity !== undefined) {
      this.connections.pins.add(needed, {
        clientId: borrower.affinity.clientId,
        reason: "currval",
        waiter: borrower,
      });
      return;
    }
    this.waiters.add(borrower);
    if (this.#stallReserve.isActive) this.#stallReserve.onWait(borrower);
    else if (this.connections.idleCount > 0) this.#serveLater();
    this.growth.openForNewWaiter();
    if (this.connections.size === 0) this.#caps.onStarved();
    this.waitFailures.limitQueue(borrower);
  }

  /**
   * Serves a waiter that may cancel the statements that fill the pool. One connection beyond the
   * pool's size is opened if the caps allow it, and closed on the next release.
   */
  expedite(borrower: Borrower): void {
    if (!this.waiters.makeUrgent(borrower)) return;
    this.capacity.expectExcess();
    if (this.#stallReserve.ownsIdle) this.#serveLater();
    this.growth.openWanted();
  }

  cancelWait(borrower: Borrower, { isRerouted = false } = {}): void {
    this.connections.pins.cancelWait(borrower);
    this.waiters.cancel(borrower, isRerouted);
  }

  /** Hands the connection to a waiter, or returns it to the pool. */
  release(server: ServerConnection): void {
    const { connections, waiters } = this;
    const holder = connections.holders.get(server);
    if (holder === undefined) return;
    if (this.#stallReserve.evictor.maySignal(server)) {
      this.#releaseAfterLockCheck(server);
      return;
    }
    this.#stallReserve.onReleased(server);
    const { lifeMs, waitMs } = this.#deps.limits();
    const now = this.#deps.clock();
    holder.position?.onReleased(now);
    const isExpired = server.hasExpired(lifeMs, now);
    const isUsable = !isExpired && isReusable(server) && !this.abandoned.has(server);
    if (!isUsable || this.capacity.isExcess(server)) {
      this.closer.drop(server);
      return;
    }
    const pinOwner = connections.pins.takeWaiter(server);
    const next = pinOwner ?? waiters.nextForReleased(server, holder, now, waitMs);
    const hasChoice = pinOwner === undefined && connections.idleCount > 0;
    if (
      next === undefined ||
      hasChoice ||
      (pinOwner === undefined && this.#stallReserve.ownsReleased) ||
      !canAssign(server, next, now) ||
      !server.state.canApply(next.settings)
    ) {
      connections.addIdle(server);
      this.#deps.watch(server);
      if (pinOwner !== undefined) this.#enqueuePinOwner(pinOwner);
      else if (next !== undefined) this.#serve();
      return;
    }
    this.#deps.watch(server);
    waiters.grant(next, now);
    connections.transfer(server, next);
    this.#stallReserve.onGranted(server, next);
    next.onGranted(server);
  }

  /** The check must not cancel the statement of another client. */
  #releaseAfterLockCheck(server: ServerConnection): void {
    this.#assignInternally(server, server.state.settings);
    this.#deps.watch(server);
    this.#stallReserve.evictor.afterCheck(server, () => this.release(server));
  }

  /** Keeps an unused connection leased, for a pin with a deadline. False if it had to be closed. */
  tryKeep(server: ServerConnection): boolean {
    const isUsable = isReusable(server) && this.connections.has(server);
    if (isUsable) this.#deps.watch(server);
    else this.closer.drop(server);
    return isUsable;
  }

  #assignInternally(server: ServerConnection, settings: Borrower["settings"]): void {
    this.connections.transfer(server, {
      settings,
      onGranted() {},
      refused() {},
    });
  }

  /** Assigns idle connections to waiters. */
  #serve(): void {
    const { connections } = this;
    let borrower = this.#next;
    while (borrower !== undefined && this.#tryGrant(borrower, connections.bestIdleIndex(borrower)))
      borrower = this.#next;
    if (connections.idleCount > 0 && this.waiters.queue.size > 0) this.#incompatibleWaiters.serve();
    this.growth.openBelowTarget();
  }

  /** Separate, since a closure would make its caller allocate on every wait. */
  #serveLater(): void {
    queueMicrotask(() => this.#serve());
  }

  get #next(): Borrower | undefined {
    if (this.#stallReserve.ownsIdle && !this.waiters.hasUrgent) return this.#stallReserve.first;
    return this.waiters.nextForIdle(this.#deps.limits().waitMs);
  }

  #tryGrant(borrower: Borrower, idleIndex: number): boolean {
    const isReserve = this.#stallReserve.ownsIdle;
    const server = this.#acquireIdle(borrower, idleIndex);
    if (server === undefined) return false;
    this.waiters.grant(borrower, this.now);
    this.#stallReserve.onGranted(server, borrower, isReserve);
    borrower.onGranted(server);
    return true;
  }

  /** The borrower cannot have the pinned connection that it has waited for. */
  #enqueuePinOwner(borrower: Borrower): void {
    this.waiters.add(borrower);
    if (this.#stallReserve.isActive) this.#stallReserve.onWait(borrower);
    this.#serve();
  }

  #onDropped(server: ServerConnection, waiter: Borrower | undefined): void {
    this.#stallReserve.onDropped(server);
    this.openFailures.isBackingOff = false;
    this.#caps.admit();
    if (waiter !== undefined) this.#enqueuePinOwner(waiter);
    this.growth.openOneWanted();
  }

  /** Closes idle connections now, and the others on release. */
  recycle(): void {
    this.growth.discardConnecting();
    // A poll would open a connection that no client needs, perhaps to a server that they have left.
    this.waitFailures.refusePolls();
    this.closer.expire(() => true);
  }

  /** Called several times a second. */
  checkTimeouts(): void {
    const limits = this.#deps.limits();
    const { now } = this;
    this.waitFailures.checkTimeouts(limits, now);
    this.#stallReserve.sample(limits, now);
    if (this.connections.idleCount > 0 && this.waiters.queue.size > 0) this.#serve();
    this.growth.openWanted();
    this.closer.checkIdleTimeouts(limits, now);
  }

  /** Called once a second. */
  tick(): void {
    const { min } = this.#deps.limits();
    const { now } = this;
    this.openFailures.isBackingOff = false;
    this.checkTimeouts();
    this.abandoned.cancelOverdue(now);
    this.growth.fillTo(min);
    this.capacity.tick();
  }
}

const isReusable = ({ isOutdated, backend }: ServerConnection): boolean =>
  !isOutdated && !backend.closed && !backend.mayBeCancelled;
