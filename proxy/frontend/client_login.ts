/**
 * A client from its connection until its session begins, or it is refused. It waits for its turn, proves who
 * it is, and gets connections to the servers.
 */
import type { LoginAttempt } from "../../core/auth/failed_logins.ts";
import { NotAccepting, TooManyClients } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import { mainNode, primaryOrMain } from "../../core/base/state.ts";
import { sharesConnections } from "../../core/config/pool_modes.ts";
import { poolModeOf } from "../../core/config/schema.ts";
import { loginBodySizeMax } from "../../core/wire/frame.ts";
import {
  firstRequest,
  isSslRequest,
  knownRequest,
  type LogIn,
  refusal,
  type StartupRequest,
} from "../auth/startup.ts";
import { checkIdle } from "../backend/idle_check.ts";
import type { BackendSet } from "../pool/pool.ts";
import { awaitPrimary } from "../pool/primary_search.ts";
import type { Slot } from "../pool/slots.ts";
import { add, TRAFFIC } from "../stats/sums.ts";
import type { SharedAccess, SharedMode } from "../transaction_pool/client_leases.ts";
import { sharedStartup } from "../transaction_pool/startup_settings.ts";
import type { UserPools } from "../transaction_pool/user_pools.ts";
import { Channel, ChannelClosed } from "../transport/channel.ts";
import type { Conn, ConnHandler, PeerAddress } from "../transport/conn.ts";
import { leaveDescriptor } from "../util/own_lack.ts";
import { Client, type ClientServices } from "./client.ts";
import { ClientSource, fromWhom, logConnection } from "./client_log.ts";
import { isForConsole, serveConsole } from "./console.ts";
import type { LoginServices } from "./engine_services.ts";
import { originOf } from "./login_delays.ts";
import { sendAway, sqlstateOf } from "./login_refusal.ts";
import { type Ready, readyFor, sharedAccessFor } from "./prompt_login.ts";
import { beginLogIn, openSet } from "./server_logins.ts";
import { allNodesDown } from "./session_start.ts";

/** The engine's list of clients (`Clients`). */
interface ClientList {
  /** How many more clients may come before only reserved_connections are left; negative after that. */
  readonly unreservedPlaces: number;
  /** Gets a place for a client beyond `unreservedPlaces`. False when no engine has one. */
  findPlace(login: ClientLogin): Promise<boolean>;
  /** A number that is different for each client, for the session id of the log (`%c`). */
  nextNumber(): number;
  /** Gets one place of max_client_conn from another engine. Rejects when no engine has one. */
  findSharedPlace(): Promise<void>;
  readonly hasSharedPlace: boolean;
  takeSharedPlace(login: ClientLogin): void;
  slotTaken(slot: Slot, login: ClientLogin): void;
  /** The session of the client begins. */
  letIn(login: ClientLogin, client: Client): void;
  /** The client has no session, and its connection is closed. */
  gone(client: ClientLogin | Client): void;
}

export interface LoginEngine extends LoginServices, ClientServices {
  readonly clients: ClientList;
}

/** The interval in milliseconds at which a waiting client checks whether clients are accepted again. */
const SHUT_LOOK_MS = 250;

export class ClientLogin implements ConnHandler {
  readonly #engine: LoginEngine;
  readonly conn: Conn;
  readonly source: ClientSource;
  readonly #log: Log;
  readonly startedAt: number;
  /** The begin of the log-in. The time in which the client waits for a slot does not count. */
  since: number;
  /** The client came when pgpool was already stopping. */
  readonly isLate: boolean;
  /** The client is an operator at the console, who uses no server and does not delay a stop. */
  isOperator = false;
  /** For SHOW pool_processes. */
  readonly activity = "Connecting";
  /** The client counts as one of max_client_conn. */
  sharesConnections = false;
  /** Only the `ChangingSet` of `Clients` uses this. */
  indexInSet = -1;
  #wasRefusedTls = false;
  /** Undefined until the client has said something, and when it can be let in at once. */
  #channel: Channel | undefined;
  #aborting: AbortController | undefined;
  #attempt: LoginAttempt | undefined;
  /** The time since which the client has waited for a slot; infinite when it does not. */
  slotAwaitedSince = Number.POSITIVE_INFINITY;
  /** The time that the client has waited for its slot. */
  #waitedMs = 0;
  request: StartupRequest | undefined;
  slot: Slot | undefined;
  set: BackendSet | undefined;
  /** The pools of the shared connections that the client will use. */
  #sharedPools: UserPools | undefined;

  constructor(engine: LoginEngine, conn: Conn, isLate: boolean) {
    this.#engine = engine;
    this.conn = conn;
    this.isLate = isLate;
    this.startedAt = engine.clock();
    this.since = this.startedAt;
    this.source = new ClientSource(
      engine.slots.expect(this),
      this.startedAt,
      engine.clients.nextNumber(),
    );
    this.#log = engine.log.as(this.source, this.source);
  }

  get peer(): PeerAddress {
    return this.conn.peer;
  }

  /** Aborted when the client has left, or must not wait any more. */
  get #abort(): AbortController {
    this.#aborting ??= new AbortController();
    return this.#aborting;
  }

  // ---------------------------------------------------------------- the first bytes

  /** The client has connected. Its log-in begins with its first bytes. */
  begin(): void {
    const { config, others } = this.#engine;
    this.conn.handler = this;
    if (!sharesConnections(config) && this.#isFull) {
      if (others === undefined) {
        this.#refuse(onlyReservedLeft());
        return;
      }
      this.conn.pause();
      this.#findSlot().then(
        () => this.conn.resume(),
        (error) => this.terminate(error),
      );
    }
    if (config.log_connections) logConnection(this.#log, this.peer);
  }

  /** Lets the client in at once if that is possible. Most drivers ask for encryption before that. */
  onData(packet: Uint8Array): void {
    const engine = this.#engine;
    if (engine.login.tls === undefined && !this.#wasRefusedTls && isSslRequest(packet)) {
      this.#wasRefusedTls = true;
      this.conn.send(refusal);
      return;
    }
    try {
      const known = this.isLate ? undefined : knownRequest(packet);
      if (known === undefined || !this.#enterKnown(known)) this.#converse().onData(packet);
    } catch (error) {
      this.#refuse(error);
    }
  }

  /** Returns false when the log-in must take all its steps. */
  #enterKnown(request: StartupRequest): boolean {
    const ready = readyFor(this, request, this.#engine);
    if (ready === undefined) return this.#shareAtOnce(request);
    this.#identify(request);
    this.#take(ready);
    if (ready.isCurrent) this.#letIn(request, ready.set);
    else this.#converse(ready);
    return true;
  }

  #shareAtOnce(request: StartupRequest): boolean {
    const { clients } = this.#engine;
    const access = sharedAccessFor(this.conn, request, this.#engine);
    if (access === undefined || !clients.hasSharedPlace) return false;
    this.#identify(request);
    clients.takeSharedPlace(this);
    access.pools.clientCount++;
    this.#sharedPools = access.pools;
    this.#letIn(request, access);
    return true;
  }

  onDrain(): void {}

  onClose(error: Error | undefined): void {
    this.#converse().onClose(error);
  }

  /** Begins a log-in for which the client or a server must be asked. */
  #converse(ready?: Ready): Channel {
    const channel = new Channel(this.conn, { bodySizeMax: loginBodySizeMax });
    channel.onClosed = () => this.#abort.abort(new ChannelClosed("the client is gone"));
    this.#channel = channel;
    void this.#logInBy(channel, ready);
    return channel;
  }

  /** Never rejects. An exception ends only this client. */
  async #logInBy(channel: Channel, ready: Ready | undefined): Promise<void> {
    try {
      if (ready !== undefined) await this.#check(channel, ready);
      else if (!(await this.#logIn(channel))) {
        this.conn.end();
        this.#release();
      }
    } catch (error) {
      this.#refuse(error);
    }
  }

  // ---------------------------------------------------------------- the way to a session

  /** Returns false when there is no session to serve: for a cancel request or an unknown protocol. */
  async #logIn(channel: Channel): Promise<boolean> {
    const engine = this.#engine;
    const first = await firstRequest(channel, engine.login.tls, this.#wasRefusedTls);
    if (first.kind === "cancel") {
      if (engine.config.log_client_messages) {
        const detail = `process id: ${first.processId}`;
        this.#log.write("LOG", "Cancel message from frontend.", { detail });
      }
      await engine.cancel(first, this.#log);
    }
    if (first.kind !== "session") return false;
    const { request } = first;
    this.#identify(request);
    // An operator may have to resume the clients for whom the shutdown waits.
    if (this.isLate && !isForConsole(request, engine))
      throw new NotAccepting("the database system is shutting down");
    // Without encryption this was tried when the packet came.
    const ready = this.conn.tls && readyFor(this, request, engine);
    if (ready !== undefined) {
      this.#take(ready);
      await this.#check(channel, ready);
      return true;
    }
    if (isForConsole(request, engine)) {
      await this.#awaitTurn(request);
      this.isOperator = true;
      const letIn = () => this.#endAttempt(undefined);
      const { signal } = this.#abort;
      await serveConsole(channel, request, engine, { letIn, signal, pid: this.source.pid });
      return false;
    }
    await this.#passGate(request);
    await this.#awaitPrimary();
    if (mainNode(engine.state) === undefined) throw allNodesDown();
    await this.#awaitTurn(request);
    const mode = request.replication ? "session" : poolModeOf(engine.config, request);
    if (mode !== "session") {
      this.#letIn(request, await this.#share(channel, request, mode));
      return true;
    }
    if (sharesConnections(engine.config) && this.#isFull) await this.#findSlot();
    const slot = await this.#awaitSlot();
    await this.#connect(channel, request, slot);
    return true;
  }

  #identify(request: StartupRequest): void {
    this.request = request;
    this.source.user = request.user;
    this.source.database = request.database;
    if (request.applicationName !== "") this.source.applicationName = request.applicationName;
  }

  /** Lets the client prove who it is, and gives it connections to the servers. */
  async #connect(channel: Channel, request: StartupRequest, slot: Slot): Promise<void> {
    const engine = this.#engine;
    const { set, former } = await this.#atServers(channel, request, async (logIn) => {
      const former = engine.state.primary;
      this.set = await this.#checkOut(logIn, request, slot);
      return { set: this.set, former };
    });
    const { primary } = engine.state;
    if (primary !== undefined && primary !== former) set.backends[primary]?.notePromoted();
    this.#letIn(request, set);
  }

  /** Asks the server whether the client may still have the connections that are ready. */
  async #check(channel: Channel, { request, slot, set }: Ready): Promise<void> {
    const engine = this.#engine;
    const isCurrent = await engine.keptAccess.isCurrent(set);
    this.#abort.signal.throwIfAborted();
    if (isCurrent && engine.isUsable(set)) {
      this.#letIn(request, set);
      return;
    }
    engine.discard(set);
    this.set = undefined;
    await this.#awaitTurn(request);
    await this.#connect(channel, request, slot);
  }

  /** Logs in a client that shares connections. It needs one only while a transaction runs. */
  async #share(channel: Channel, request: StartupRequest, mode: SharedMode): Promise<SharedAccess> {
    const engine = this.#engine;
    const { signal } = this.#abort;
    const { slots, clients } = engine;
    const untilOpen = async () => {
      while (slots.isShut) {
        await engine.stateChanged(SHUT_LOOK_MS);
        signal.throwIfAborted();
      }
    };
    // A drain may begin during each wait. After a reload the engine may lack several places.
    while (slots.isShut || !clients.hasSharedPlace) {
      await (slots.isShut ? this.#wait(untilOpen) : clients.findSharedPlace());
      signal.throwIfAborted();
    }
    clients.takeSharedPlace(this);
    return await this.#atServers(channel, request, async (logIn) => {
      const node = primaryOrMain(engine.state);
      if (node === undefined) throw allNodesDown();
      const startup = sharedStartup(request);
      const pools = engine.sharedPools.of(startup, request);
      pools.clientCount++;
      this.#sharedPools = pools;
      return { mode, pools, login: await pools.enter(logIn, startup.settings, node, signal) };
    });
  }

  /** Authenticates the client by its rule, and runs `enter`. A pause for a restart of the server may begin during each wait. */
  async #atServers<T>(
    channel: Channel,
    request: StartupRequest,
    enter: (logIn: LogIn) => Promise<T>,
  ): Promise<T> {
    const engine = this.#engine;
    await this.#passGate(request);
    const logIn = await beginLogIn(engine, channel, request);
    const mayWaitAgain = await this.#awaitPrimary();
    while (engine.gate.isPaused(request.database)) {
      await this.#passGate(request);
      await this.#awaitPrimary();
    }
    const result = await enter(logIn);
    // A failover or a drain may have begun meanwhile.
    if (mayWaitAgain) await this.#awaitPrimary();
    return result;
  }

  async #checkOut(logIn: LogIn, request: StartupRequest, slot: Slot): Promise<BackendSet> {
    const engine = this.#engine;
    const { pool, keptAccess } = engine;
    while (!request.replication) {
      const set = pool.take(request.key, slot.index, engine.clock());
      if (set === undefined) break;
      this.set = set;
      const isAlive = !set.needsCheck || (await this.#checkIdle(set));
      if (isAlive && engine.isUsable(set) && (await keptAccess.isCurrent(set))) {
        await this.#reuse(logIn, set);
        return set;
      }
      engine.discard(set);
      this.set = undefined;
    }
    pool.makeRoom(slot.index)?.close();
    const set = await openSet(logIn, request, engine, this.#log, this.#abort.signal);
    pool.add(set, slot.index);
    return set;
  }

  async #checkIdle(set: BackendSet): Promise<boolean> {
    const { config, log, pool } = this.#engine;
    set.needsCheck = false;
    const checks = set.backends.map((each) => each && checkIdle(each, config, log));
    if (!(await Promise.all(checks)).includes(false)) return true;
    // The others were probably dropped too, and each would cost another timeout.
    const { key } = set.identity;
    for (const other of pool.removeIdle((each) => each.needsCheck && each.identity.key === key))
      other.close();
    return false;
  }

  /** When the client's log-in fails, the connections stay in the pool for other clients. */
  async #reuse(logIn: LogIn, set: BackendSet): Promise<void> {
    try {
      await logIn.reuse(set);
    } catch (error) {
      this.set = undefined;
      this.#engine.keep(set);
      throw error;
    }
  }

  /** The session takes over the connections, and what the client has sent after its log-in. */
  #letIn(request: StartupRequest, access: BackendSet | SharedAccess): void {
    const engine = this.#engine;
    const { conn, source, startedAt, slot } = this;
    this.#aborting?.signal.throwIfAborted();
    this.#endAttempt(undefined);
    add(engine.meters.of(request.database), TRAFFIC.waitMs, this.#waitedMs);
    const log = this.#log;
    const client = new Client(engine, { conn, source, log, startedAt, request, slot, access });
    if (this.#channel !== undefined) this.#channel.onClosed = undefined;
    engine.clients.letIn(this, client);
    client.session.run(() => client.begin(this.#channel));
  }

  // ---------------------------------------------------------------- its turn

  /** Whether only reserved_connections are left. */
  get #isFull(): boolean {
    const { config, clients } = this.#engine;
    return config.reserved_connections > 0 && clients.unreservedPlaces < 0;
  }

  async #findSlot(): Promise<void> {
    if (!(await this.#engine.clients.findPlace(this))) throw onlyReservedLeft();
  }

  /** Waits if log-ins of this user from the same address have failed before. */
  async #awaitTurn({ user }: StartupRequest): Promise<void> {
    const origin = originOf(user, this.peer);
    this.#attempt = await this.#engine.loginDelays.begin(origin, this.#abort.signal);
  }

  /** `sqlstate` is the code of the refusal, if the client was refused. */
  #endAttempt(sqlstate: string | undefined): void {
    const attempt = this.#attempt;
    this.#attempt = undefined;
    if (attempt === undefined) return;
    const hasAnswered = this.#channel?.hasAnswered === true;
    this.#engine.loginDelays.end(attempt, { hasAnswered, sqlstate }, this.#log);
  }

  /**
   * Waits while an operator has paused the database, and refuses the client if it is closed to new ones.
   */
  async #passGate({ database }: StartupRequest): Promise<void> {
    const { gate } = this.#engine;
    if (gate.isDisabled(database)) {
      throw new NotAccepting(`database does not allow connections: ${database}`);
    }
    if (gate.isPaused(database)) await this.#wait(() => gate.passage(database, this.#abort.signal));
  }

  #awaitPrimary(): Promise<boolean> {
    return this.#wait(() => awaitPrimary(this.#engine, this.#abort.signal));
  }

  async #awaitSlot(): Promise<Slot> {
    const { slots } = this.#engine;
    if (slots.freeCount === 0) leaveDescriptor();
    const askedAt = this.#engine.clock();
    const slot = await this.#wait(() => slots.acquire(this.#abort.signal, this, askedAt));
    this.#takeSlot(slot, this.#engine.clock() - askedAt);
    return slot;
  }

  /** The time for which a client waits does not count as a part of its log-in. */
  async #wait<T>(forIt: () => Promise<T> | T): Promise<T> {
    const { clock } = this.#engine;
    const askedAt = clock();
    this.slotAwaitedSince = askedAt;
    const result = await forIt();
    this.slotAwaitedSince = Number.POSITIVE_INFINITY;
    this.since += clock() - askedAt;
    return result;
  }

  #take({ slot, set }: Ready): void {
    this.#takeSlot(slot, 0);
    this.set = set;
  }

  #takeSlot(slot: Slot, waitedMs: number): void {
    this.slot = slot;
    this.source.pid = slot.pid;
    this.#waitedMs = Math.max(0, waitedMs);
    this.#engine.meters.waits.add(this.#waitedMs / 1000);
    this.#engine.clients.slotTaken(slot, this);
  }

  // ---------------------------------------------------------------- refusal

  /** Whether authentication_timeout applies. */
  get isLoggingIn(): boolean {
    return !this.isOperator && this.slotAwaitedSince === Infinity;
  }

  /**
   * The client has exceeded authentication_timeout. Its connection is closed without a message, as by
   * Pgpool-II.
   */
  timedOut(): void {
    this.since = Number.POSITIVE_INFINITY; // a server or another program may still have to answer
    this.#log.write("LOG", `authentication timeout${fromWhom(this.peer, this.request)}`);
    this.terminate(new ChannelClosed("authentication timeout"));
    this.conn.destroy();
  }

  /** Ends all waiting of this client. It gets the reason. */
  terminate(reason: Error): void {
    const channel = this.#channel ?? this.#converse();
    this.#abort.abort(reason);
    channel.giveUp(reason);
  }

  #refuse(thrown: unknown): void {
    try {
      this.#endAttempt(sqlstateOf(thrown));
      // When a wait has failed because it was aborted, the client gets the reason for that.
      const { aborted, reason } = this.#abort.signal;
      const error: unknown = aborted && !(thrown instanceof ChannelClosed) ? reason : thrown;
      sendAway(this.#engine, this, error, this.#log);
    } finally {
      this.#release();
    }
  }

  /** Releases everything that the client has used, however far it came. */
  #release(): void {
    if (this.set !== undefined) this.#engine.discard(this.set);
    if (this.#sharedPools !== undefined) this.#sharedPools.clientCount--;
    this.#engine.clients.gone(this);
  }
}

const onlyReservedLeft = () => new TooManyClients("Sorry, too many clients already");
