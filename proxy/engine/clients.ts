/**
 * Tracks an engine's logins, sessions and slot owners, and enforces their wait and idle timeouts.
 */

import { TooManyClients } from "../../core/base/errors.ts";
import { isLive } from "../../core/base/state.ts";
import { adminShutdown, Client } from "../client/connection/client.ts";
import type { IdleTracker } from "../client/connection/idle_tracker.ts";
import type { ProcessState } from "../client/engine_services.ts";
import { ClientCounts } from "../client/login/client_counts.ts";
import { ClientLogin, type LoginEngine } from "../client/login/client_login.ts";
import { areHeldIndefinitely, type Slot, type SlotRecord } from "../pool/slots/slots.ts";
import type { Conn } from "../transport/conn.ts";
import { ChangingSet } from "../util/changing_set.ts";
import { ClientGrowth } from "./client_growth.ts";
import { idleTimeoutError, untilIdleLimit, waitTimeoutError } from "./client_limits.ts";
import { ClientMoves } from "./client_moves.ts";
import { ClientSignals } from "./client_signals.ts";

/**
 * Applies when no slot is likely to be released. The error follows within two ticks, before the
 * 10 s after which drivers time out.
 */
const SLOT_WAIT_TIMEOUT_MS = 6000;
/** A timeout this near may expire before the next tick, which can be late. */
const NEAR_TIMEOUT_MS = 1500;

type Members<T> = Iterable<T> & { readonly size: number };

type ClientsEngine = Pick<LoginEngine, "config" | "limits" | "state" | "log" | "clock"> &
  Pick<ProcessState, "slots" | "pool" | "loginDelays" | "others" | "pid" | "coarseNow"> & {
    /** The cluster of pgpool.conf, where each login starts. */
    readonly cluster: LoginEngine;
  };

export class Clients {
  readonly signals: ClientSignals;
  readonly counts = new ClientCounts();
  readonly #engine: ClientsEngine;
  readonly moves: ClientMoves;
  readonly #logins = new ChangingSet<ClientLogin>();
  readonly #inSession = new ChangingSet<Client>();
  /** Sessions that are active or near a timeout. */
  readonly watched = new ChangingSet<IdleTracker<Client>>();
  /** Logins and sessions in transaction pooling, which need no `Slot`. */
  #sharingCount = 0;
  /** By the index of the slot. */
  readonly #holders: (ClientLogin | Client | undefined)[] = [];
  readonly #growth = new ClientGrowth();
  /** The last tick at which PAUSE blocked a slot holder that might otherwise have disconnected. */
  #pausedAt = Number.NEGATIVE_INFINITY;
  /** Consecutive ticks at which an overdue waiter had no prospect of a slot. */
  #starvedTicks = 0;
  #onEmpty: (() => void) | undefined;

  /** Net max_client_conn slots borrowed from other engines. */
  #borrowedSharedSlots: number;
  /** Logins waiting for a slot from another engine. */
  readonly #awaitingSlot = new Set<ClientLogin>();
  /** The in-flight request to other engines. */
  #slotRequest: Promise<boolean> | undefined;

  constructor(engine: ClientsEngine, sharedPlaces: number) {
    this.#engine = engine;
    this.signals = new ClientSignals(this, engine);
    this.moves = new ClientMoves(engine, this);
    this.#borrowedSharedSlots = sharedPlaces;
  }

  get inSession(): Members<Client> {
    return this.#inSession;
  }

  get loggingIn(): Members<ClientLogin> {
    return this.#logins;
  }

  /** In a session, logging in, or waiting for a slot. */
  get count(): number {
    return this.#logins.size + this.#inSession.size;
  }

  /** Free slots excluding reserved_connections; negative if oversubscribed. */
  get unreservedSlots(): number {
    const { slots, limits, loginDelays } = this.#engine;
    const count = this.count - this.#sharingCount - loginDelays.waitingCount;
    return slots.all.length - limits.reserved_connections - count;
  }

  /** Clients that hold a `Slot` or count toward max_client_conn. */
  get busyCount(): number {
    return this.#engine.slots.busyCount + this.#sharingCount;
  }

  /** The part of `busyCount` that uses standalone servers. */
  get standaloneCount(): number {
    let count = 0;
    const add = ({ cluster, slot, sharesConnections }: ClientLogin | Client) => {
      if (cluster.server !== undefined && (slot !== undefined || sharesConnections)) count++;
    };
    this.#logins.each(add);
    this.#inSession.each(add);
    return count;
  }

  holderOf(slot: Slot): ClientLogin | Client | undefined {
    return this.#holders[slot.index];
  }

  /** An exception fails only the affected client. */
  each(work: (client: Client) => void): void {
    this.#inSession.each((client) => {
      try {
        work(client);
      } catch (error) {
        client.session.fail(error);
      }
    });
  }

  // ---------------------------------------------------------------- connect and disconnect

  /** During shutdown, sessions are rejected, but cancel requests and the console still work. */
  accept(conn: Conn, isDuringShutdown: boolean): void {
    const login = new ClientLogin(this.#engine.cluster, conn, isDuringShutdown);
    this.#logins.add(login);
    this.#growth.onClientAdded(this.count);
    login.begin();
  }

  nextNumber(): number {
    this.#acceptedCount++;
    return this.#engine.pid + this.#acceptedCount;
  }
  #acceptedCount = 0;

  /**
   * Borrows one slot at a time, and only while none is free here. Borrowing too many would make
   * another engine reject clients.
   */
  async findSlot(login: ClientLogin): Promise<boolean> {
    const awaitingSlot = this.#awaitingSlot.add(login);
    try {
      // The result of an earlier request may be stale for this client.
      let attemptsLeft = this.#slotRequest === undefined ? 1 : 2;
      while (awaitingSlot.has(login) && this.unreservedSlots + awaitingSlot.size <= 0) {
        if (attemptsLeft === 0) return false;
        this.#slotRequest ??= this.#engine.others?.findSlot().finally(() => {
          this.#slotRequest = undefined;
        });
        attemptsLeft = (await this.#slotRequest) ? 1 : attemptsLeft - 1;
      }
      return true;
    } finally {
      awaitingSlot.delete(login);
    }
  }

  async borrowClientSlot(): Promise<void> {
    const { others, config } = this.#engine;
    if (await others?.borrowClientSlot()) this.#borrowedSharedSlots++;
    else if (!this.hasSharedSlot) throw tooManyShared(config.max_client_conn);
  }

  get hasSharedSlot(): boolean {
    return this.#sharingCount < this.#engine.limits.max_client_conn + this.#borrowedSharedSlots;
  }

  acquireSharedSlot(login: ClientLogin): void {
    const { slots } = this.#engine;
    login.sharesConnections = true;
    this.#sharingCount++;
    slots.unreserve(login);
    login.source.id = slots.newVirtualPid();
    login.source.pid = login.source.id;
  }

  /** Donates one max_client_conn slot to another engine. False if all are in use. */
  lendClientSlot(): boolean {
    if (!this.hasSharedSlot) return false;
    this.#borrowedSharedSlots--;
    return true;
  }

  onSlotAcquired(slot: Slot, login: ClientLogin): void {
    this.#holders[slot.index] = login;
  }

  /** Replaces a completed login with its session. */
  admit(login: ClientLogin, client: Client): void {
    this.#logins.delete(login);
    this.#inSession.add(client);
    this.watched.add(client.idle);
    if (client.slot !== undefined) this.#holders[client.slot.index] = client;
    this.moves.onAdmitted(login, client);
  }

  /** The client has moved to another server or database. */
  replace(previous: Client, next: Client): void {
    this.#inSession.delete(previous);
    this.#inSession.add(next);
    this.watched.delete(previous.idle);
    this.watched.add(next.idle);
  }

  remove(client: ClientLogin | Client): void {
    if (client instanceof Client ? !this.#inSession.delete(client) : !this.#logins.delete(client))
      return;
    if (client instanceof Client) this.watched.delete(client.idle);
    else this.#awaitingSlot.delete(client);
    if (client.request !== undefined) this.counts.remove(client.request.pool);
    if (client.sharesConnections) this.#sharingCount--;
    const { slots, others, clock } = this.#engine;
    const { slot } = client;
    if (slot === undefined) slots.unreserve(client);
    else {
      this.#holders[slot.index] = undefined;
      slots.release(slot, clock());
      this.#recycleIfExhausted(slot);
    }
    if (this.#onEmpty !== undefined && this.#isEmpty) this.#onEmpty();
    others?.loadChanged();
  }

  /** Ignores console users and clients that connected during shutdown. */
  get #isEmpty(): boolean {
    if (this.#inSession.size > 0) return false;
    for (const { isDuringShutdown, isOperator } of this.#logins)
      if (!isDuringShutdown && !isOperator) return false;
    return true;
  }

  async untilEmpty(): Promise<void> {
    if (this.#isEmpty) return;
    this.#emptied ??= new Promise((resolve) => {
      this.#onEmpty = resolve;
    });
    await this.#emptied;
  }
  #emptied: Promise<void> | undefined;

  // ---------------------------------------------------------------- slots

  /** Donates free slots to another engine. Their connections stay in this pool if they fit. */
  giveSlots(count: number): readonly SlotRecord[] {
    const { slots, config } = this.#engine;
    const isReserving = config.reserved_connections > 0;
    const most = isReserving ? Math.max(0, Math.min(count, this.unreservedSlots)) : count;
    const given = slots.donate(most);
    for (const slot of given) this.#vacateSlot(slot);
    return given;
  }

  #vacateSlot({ index }: SlotRecord): void {
    const { pool, slots } = this.#engine;
    for (const set of pool.vacate(index, slots.all)) set.close();
  }

  /** Donates one slot after the current waiters are served. */
  async giveNextFreeSlot(): Promise<SlotRecord> {
    const given = await this.#engine.slots.donateWhenFree();
    this.#vacateSlot(given);
    return given;
  }

  /** For child_max_connections: closes the connections of a slot that has served this many clients. */
  #recycleIfExhausted(slot: Slot): void {
    const { config, log } = this.#engine;
    const max = config.child_max_connections;
    if (max === 0 || slot.clientCount < max || this.holderOf(slot) !== undefined) return;
    const child = { processName: "CHILD", applicationName: "child", pid: slot.pid };
    log.as(child).write("LOG", `child exiting, ${max} connections reached`);
    this.#recycle(slot);
  }

  /** For child_life_time. */
  #recycleIdle(seconds: number): void {
    const before = this.#engine.coarseNow - seconds * 1000;
    for (const slot of this.#engine.slots.all) {
      const isIdle = this.holderOf(slot) === undefined;
      if (isIdle && slot.lastUsedAt > 0 && slot.lastUsedAt < before) this.#recycle(slot);
    }
  }

  #recycle(slot: Slot): void {
    this.#closeIdleSets(slot.index);
    this.#engine.slots.recycle(slot, this.#engine.clock());
  }

  #closeIdleSets(slot: number): void {
    const { pool } = this.#engine;
    for (const set of pool.removeIdle((each) => pool.slotOf(each) === slot)) set.close();
  }

  // ---------------------------------------------------------------- timeouts and termination

  /** Called once a second. `isQuiescing` is true during online recovery. */
  tick(isQuiescing: boolean): void {
    const { config, slots, state, coarseNow: now } = this.#engine;
    this.#growth.tick(this.count);
    const live = state.mode === "raw" ? [] : state.nodes.filter(isLive).map(({ id }) => id);
    this.each((client) => {
      const isManaged = client.cluster.server === undefined;
      this.#checkSessionTimeouts(client, now, isQuiescing);
      if (client.input.isPaused && client.slot !== undefined) this.#pausedAt = now;
      client.tick(isManaged ? live : []);
    });
    if (slots.waitingCount > 0 && !slots.isBlocked) void this.#rejectStarvedWaiters();
    else this.#starvedTicks = 0;
    if (config.child_life_time > 0) this.#recycleIdle(config.child_life_time);
  }

  /** Called several times a second. */
  checkTimeouts(now: number, isQuiescing: boolean): void {
    this.#logins.each((login) => this.#checkLoginTimeouts(login, now));
    this.watched.each(({ client }) =>
      client.session.guard(() => this.#checkSessionTimeouts(client, now, isQuiescing)),
    );
  }

  #checkSessionTimeouts(client: Client, now: number, isQuiescing: boolean): void {
    const { session, idle, leases } = client;
    const { isPaused } = client.input;
    const { timeouts } = client.monitors;
    const isActive = session.busy || isPaused;
    const idleMs = idle.sample(isActive, now);
    const error = idleTimeoutError(
      { config: client.config, isPaused, leases, timeouts },
      idleMs,
      isQuiescing && client.cluster.server === undefined,
    );
    if (error !== undefined) client.terminate(error);
    const waitError = waitTimeoutError(client, this.#engine.config, now);
    if (waitError !== undefined) client.terminate(waitError, "FATAL");
    timeouts?.check();
    const remainingMs = Math.min(
      untilIdleLimit(client.config, idleMs),
      timeouts?.remainingMs ?? Infinity,
    );
    if (!session.ended && (isActive || remainingMs < NEAR_TIMEOUT_MS)) this.watched.add(idle);
    else this.watched.delete(idle);
  }

  #checkLoginTimeouts(login: ClientLogin, now: number): void {
    const { config } = this.#engine;
    const limitMs = config.authentication_timeout * 1000;
    const isTimed = config.disconnect_on_wait_timeout ? !login.isConsoleSession : login.isLoggingIn;
    const waitError = login.isLoggingIn ? undefined : waitTimeoutError(login, config, now);
    if (isTimed && limitMs > 0 && now - login.since > limitMs) login.timedOut();
    else if (waitError !== undefined) login.terminate(waitError);
  }

  /**
   * Rejects waiters when no slot will be released, as with an application pool larger than
   * num_init_children. They keep waiting while slots turn over or a running statement may free one.
   */
  async #rejectStarvedWaiters(): Promise<void> {
    const { slots, others, config, coarseNow } = this.#engine;
    const before = coarseNow - SLOT_WAIT_TIMEOUT_MS;
    const isStarved =
      this.areAllSlotsLongLived() &&
      slots.waitingSince < before &&
      (await others?.areAllSlotsLongLived()) !== false;
    this.#starvedTicks = isStarved ? this.#starvedTicks + 1 : 0;
    // One sample may fall between the end of a long statement and its client's disconnect.
    if (this.#starvedTicks < 2) return;
    // Other logins are waiting for a drain or RESUME.
    const waiters = slots.waitersBefore(before);
    for (const login of this.#logins) {
      if (waiters.has(login)) login.terminate(noFreeSlot(config.num_init_children));
    }
  }

  /** Called once a second while clients wait for a slot. */
  areAllSlotsLongLived(): boolean {
    const { slots, coarseNow } = this.#engine;
    for (const client of this.#inSession) {
      if (!client.session.busy) client.idle.idleSeenAt = coarseNow;
    }
    const holders = slots.all.map((slot) => {
      const holder = this.holderOf(slot);
      if (!(holder instanceof Client)) return undefined;
      return { slotTakenAt: holder.set.acquiredAt, idleSeenAt: holder.idle.idleSeenAt };
    });
    const before = coarseNow - SLOT_WAIT_TIMEOUT_MS;
    return this.#pausedAt < before && areHeldIndefinitely(holders, before);
  }

  /** Terminates the client with this `id` in SHOW CLIENTS. False if not found. */
  kill(id: number): boolean {
    if (id === 0) return false;
    const client = [...this.#logins, ...this.#inSession].find(({ source }) => source.id === id);
    client?.terminate(adminShutdown());
    return client !== undefined;
  }

  /** Rejects clients that are waiting for a slot. */
  rejectWaiting(): void {
    for (const login of this.#logins) {
      if (login.slot === undefined) login.terminate(adminShutdown());
    }
  }

  terminateAll(): void {
    for (const login of this.#logins) login.terminate(adminShutdown());
    this.each((client) => client.terminate(adminShutdown()));
    const abandonLogins = () => {
      for (const login of [...this.#logins]) this.remove(login);
    };
    setTimeout(abandonLogins, LOGIN_SHUTDOWN_TIMEOUT_MS).unref();
  }
}

/** Bounds the wait for logins at shutdown, since LDAP, PAM and DNS calls cannot be interrupted. */
const LOGIN_SHUTDOWN_TIMEOUT_MS = 1000;

const noFreeSlot = (slotCount: number) =>
  new TooManyClients("sorry, too many clients already", {
    detail: `All ${slotCount} client slots are held by long-lived connections.`,
    hint: "Reduce the application's pool size, close idle connections, or raise num_init_children.",
  });

const tooManyShared = (limit: number) =>
  new TooManyClients("sorry, too many clients already", {
    detail: `${limit} clients are connected to shared pools.`,
    hint: "Raise max_client_conn.",
    condition: "max_client_conn",
  });
