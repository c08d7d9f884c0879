/**
 * A client from accept until its session starts or it is rejected: queueing, authentication, and
 * acquiring server connections.
 */

import type { LoginAttempt } from "../../../core/auth/failed_logins.ts";
import { AuthenticationFailed, NotAccepting, TooManyClients } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { mainNode, type NodeId, primaryOrMain } from "../../../core/base/state.ts";
import { hasMessageFor } from "../../../core/config/client_errors.ts";
import { hasSharedPools, usesSharedPool } from "../../../core/config/pool_limits.ts";
import { loginBodySizeMax } from "../../../core/wire/frame.ts";
import { AuthQueryUnavailable } from "../../auth/auth_query.ts";
import {
  Authenticator,
  type ClientStartup,
  firstRequest,
  type StartupRequest,
} from "../../auth/startup.ts";
import type { BackendSet } from "../../pool/backend_set.ts";
import {
  awaitPrimary,
  isFailoverPending,
  PRIMARY_WAIT_MS,
  RETRY_MS,
} from "../../pool/primary_search.ts";
import type { SharedAccess } from "../../pool/shared/lease/client_leases.ts";
import { sharedStartup } from "../../pool/shared/login/startup_settings.ts";
import type { UserPools } from "../../pool/shared/user_pools.ts";
import type { Slot } from "../../pool/slots/slots.ts";
import { checkIdle } from "../../server/idle_check.ts";
import { Channel, ChannelClosed } from "../../transport/channel.ts";
import type { Conn, ConnHandler, PeerAddress } from "../../transport/conn.ts";
import { requireFreeDescriptor } from "../../util/resource_exhaustion.ts";
import { Client, type ClientServices, type ClientWait } from "../connection/client.ts";
import { allNodesDown } from "../connection/session_start.ts";
import { isForConsole, serveConsole } from "../console.ts";
import type { LoginServices } from "../engine_services.ts";
import { handleCancelRequest } from "../signals/cancel_request.ts";
import { ClientSource, clientSuffix, logConnection } from "../tracking/client_log.ts";
import { accessWithHost, requestWithHost } from "./application_name.ts";
import type { ClientCounts } from "./client_counts.ts";
import { originOf } from "./login_delays.ts";
import { rejectClient, sqlstateOf } from "./login_refusal.ts";
import { authenticatesDuringPause, cachedLoginFor } from "./paused_login.ts";
import { resolveRequest } from "./pool_request.ts";
import { withStandby } from "./pool_target.ts";
import { isLoadBalancer, readProxyHeader } from "./proxy_header.ts";
import { beginLogin, openSet } from "./server_logins.ts";
import { isKnownAsTrusted, requireTrustOrPassword, type TrustedLogin } from "./trust_check.ts";
import { rejectUnlisted } from "./unlisted_database.ts";

/** The engine's list of clients (`Clients`). */
interface ClientList {
  readonly watched: ClientServices["process"]["clients"]["watched"];
  readonly signals: ClientServices["process"]["clients"]["signals"];
  readonly counts: ClientCounts;
  /** Free slots excluding reserved_connections; negative if oversubscribed. */
  readonly unreservedSlots: number;
  /** Borrows a slot from another engine. False if none has one. */
  findSlot(login: ClientLogin): Promise<boolean>;
  /** A number that is different for each client, for the session id of the log (`%c`). */
  nextNumber(): number;
  /** Borrows a max_client_conn slot from another engine. Rejects if none has one. */
  borrowClientSlot(): Promise<void>;
  readonly hasSharedSlot: boolean;
  acquireSharedSlot(login: ClientLogin): void;
  onSlotAcquired(slot: Slot, login: ClientLogin): void;
  /** Replaces a completed login with its session. */
  admit(login: ClientLogin, client: Client): void;
  replace(previous: Client, next: Client): void;
  /** Called after the client's connection has closed. */
  remove(client: ClientLogin | Client): void;
}

export interface LoginEngine extends LoginServices, ClientServices {
  readonly process: ClientServices["process"] & {
    readonly clients: ClientList;
    clusterOf(server: LoginEngine["server"]): LoginEngine;
  };
}

/** Poll interval while new clients are blocked. */
const BLOCKED_POLL_MS = 250;
/** A login that takes longer counts as waiting. */
const SLOW_LOGIN_MS = 1000;

export class ClientLogin implements ConnHandler {
  /** The cluster of pgpool.conf until the pool is known. */
  #engine: LoginEngine;
  readonly conn: Conn;
  readonly source: ClientSource;
  readonly #log: Log;
  readonly startedAt: number;
  /** Login start time, adjusted to exclude time spent queueing. */
  since: number;
  readonly isDuringShutdown: boolean;
  /** Console users need no server and do not delay shutdown. */
  isOperator = false;
  /** When a console user logged in or last sent a message. */
  consoleActivityAt: number | undefined;
  /** For SHOW pool_processes. */
  readonly activity = "Connecting";
  /** Whether the client counts toward max_client_conn. */
  sharesConnections = false;
  /** Only the `ChangingSet` of `Clients` uses this. */
  indexInSet = -1;
  /** Undefined before the first packet. */
  #channel: Channel | undefined;
  #aborting: AbortController | undefined;
  #attempt: LoginAttempt | undefined;
  /** Set if the client passed pool_hba.conf during a pause. */
  #authenticator: Authenticator | undefined;
  /** Infinity when not waiting. */
  #waitingSince = Number.POSITIVE_INFINITY;
  #isAwaitingSlot = false;
  /** Time spent waiting for a slot. */
  #waitedMs = 0;
  #primaryWaitLeftMs = PRIMARY_WAIT_MS;
  startup: ClientStartup | undefined;
  /** Undefined for the console and for an unlisted database. */
  request: StartupRequest | undefined;
  slot: Slot | undefined;
  set: BackendSet | undefined;
  /** Set in a shared pool. */
  #sharedPools: UserPools | undefined;

  constructor(engine: LoginEngine, conn: Conn, isDuringShutdown: boolean) {
    this.#engine = engine;
    this.conn = conn;
    this.isDuringShutdown = isDuringShutdown;
    this.startedAt = engine.clock();
    this.since = this.startedAt;
    this.source = new ClientSource(
      engine.process.slots.reserve(this),
      this.startedAt,
      engine.process.clients.nextNumber(),
    );
    this.#log = engine.log.as(this.source, this.source);
  }

  get cluster(): LoginEngine {
    return this.#engine;
  }

  get peer(): PeerAddress {
    return this.conn.peer;
  }

  /** Aborted on disconnect or termination. */
  get #abort(): AbortController {
    this.#aborting ??= new AbortController();
    return this.#aborting;
  }

  // ---------------------------------------------------------------- first packet

  /** Called on accept. The login starts with the first packet. */
  begin(): void {
    const { conn } = this;
    conn.handler = this;
    if (isLoadBalancer(conn.peer, this.#engine.config.proxy_protocol_addresses)) {
      readProxyHeader(
        conn,
        (rest) => this.#accept(rest),
        (error) => this.#refuse(error),
      );
    } else this.#accept(undefined);
  }

  /** `received` arrived together with a PROXY protocol header. */
  #accept(received: Uint8Array | undefined): void {
    const { config } = this.#engine;
    const { others } = this.#engine.process;
    const needsSlot = !hasSharedPools(config) && this.#isFull;
    if (needsSlot) {
      if (others === undefined) {
        this.#refuse(onlyReservedLeft());
        return;
      }
      this.conn.pause();
      this.#findSlot().then(
        () => {
          this.conn.resume();
          if (received !== undefined) this.conn.handler.onData(received);
        },
        (error) => this.terminate(error),
      );
    }
    if (config.log_connections) logConnection(this.#log, this.peer);
    if (received !== undefined && !needsSlot) this.onData(received);
  }

  onData(packet: Uint8Array): void {
    this.#startHandshake().onData(packet);
  }

  onDrain(): void {}

  onClose(error: Error | undefined): void {
    this.#startHandshake().onClose(error);
  }

  #startHandshake(): Channel {
    const channel = new Channel(this.conn, { bodySizeMax: loginBodySizeMax });
    channel.onClosed = () => this.#abort.abort(new ChannelClosed("the client is gone"));
    this.#channel = channel;
    void this.#runLogin(channel);
    return channel;
  }

  /** Never rejects. An exception fails only this client. */
  async #runLogin(channel: Channel): Promise<void> {
    try {
      if (!(await this.#login(channel))) {
        this.conn.end();
        this.#release();
      }
    } catch (error) {
      this.#refuse(error);
    }
  }

  // ---------------------------------------------------------------- login

  /** Returns false when there is no session to serve: for a cancel request or an unknown protocol. */
  async #login(channel: Channel): Promise<boolean> {
    let engine = this.#engine;
    const first = await firstRequest(channel, engine.auth.login.tls);
    if (first.kind === "cancel")
      await handleCancelRequest(engine.process, channel.conn, first, this.#log);
    if (first.kind !== "session") return false;
    const { request: startup } = first;
    const isConsole = isForConsole(startup, engine);
    let request = isConsole ? undefined : resolveRequest(engine.config, startup);
    engine = engine.process.clusterOf(request?.pool.server);
    this.#engine = engine;
    const refusal = request && engine.process.clients.counts.refusalFor(request.pool);
    this.#identify(startup, request);
    if (refusal !== undefined) throw refusal;
    // An operator may have to resume the clients for whom the shutdown waits.
    if (this.isDuringShutdown && !isConsole)
      throw new NotAccepting("the database system is shutting down");
    if (isConsole) {
      await this.#awaitLoginDelay(startup);
      this.isOperator = true;
      this.source.id = engine.process.slots.newVirtualPid();
      this.source.pid = this.source.id;
      const onActivity = () => {
        this.consoleActivityAt = engine.clock();
      };
      const admit = () => this.#endAttempt(undefined);
      const { signal } = this.#abort;
      await serveConsole(channel, startup, engine, {
        admit,
        onActivity,
        signal,
        pid: this.source.pid,
      });
      return false;
    }
    if (request !== undefined) {
      const mayProceed = authenticatesDuringPause(this.conn, request, engine);
      if (mayProceed && (await this.#loginPaused(channel, request))) return true;
      await this.#awaitResume(request);
      // A reload during the pause may have changed or removed the pool.
      request = resolveRequest(engine.config, startup);
    }
    if (request === undefined) {
      await this.#awaitLoginDelay(startup);
      return await rejectUnlisted(engine.auth.login, channel, startup, this.#authenticator);
    }
    this.request = request;
    engine = engine.process.clusterOf(request.pool.server);
    this.#engine = engine;
    await this.#awaitPrimary();
    if (mainNode(engine.state) === undefined) throw allNodesDown();
    await this.#awaitLoginDelay(request.client);
    request = withStandby(request, engine);
    if (usesSharedPool(engine.config, request)) {
      const access = await this.#loginShared(channel, request);
      this.#admit(channel, request, accessWithHost(access, this.peer, engine.config));
      return true;
    }
    if (hasSharedPools(engine.config) && this.#isFull) await this.#findSlot();
    const slot = await this.#awaitSlot();
    await this.#connect(channel, request, slot);
    return true;
  }

  #identify(startup: ClientStartup, request: StartupRequest | undefined): void {
    this.startup = startup;
    this.request = request;
    if (request !== undefined) this.#engine.process.clients.counts.add(request.pool);
    this.source.user = startup.user;
    this.source.database = startup.database;
    const { applicationName } = request ?? startup;
    if (applicationName !== "") this.source.applicationName = applicationName;
  }

  /** Authenticates the client and acquires its server connections. */
  async #connect(channel: Channel, request: StartupRequest, slot: Slot): Promise<void> {
    const named = requestWithHost(request, this.peer, this.#engine.config);
    const { set, former } = await this.#authenticateAndRun(
      channel,
      request,
      async (authenticator) => {
        const former = this.#engine.state.primary;
        this.set = await this.#acquireSet(authenticator, named, slot);
        await this.#checkTrust(authenticator, named, this.set);
        return { set: this.set, former };
      },
    );
    const { primary } = this.#engine.state;
    if (primary !== undefined && primary !== former) set.backends[primary]?.onPromoted();
    this.#admit(channel, named, set);
  }

  /** If the client is refused, the connections return to the pool. */
  async #checkTrust(
    authenticator: Authenticator,
    request: StartupRequest,
    set: BackendSet,
  ): Promise<void> {
    if (!authenticator.isAnonymous) return;
    const engine = this.#engine;
    const node = request.standby ?? primaryOrMain(engine.state);
    const backend = set.backends[node ?? -1] ?? set.backends.find(Boolean);
    if (backend === undefined) throw allNodesDown();
    const login: TrustedLogin = {
      request,
      node: backend.node,
      client: this.conn,
      fingerprint: set.loginInfo?.fingerprint,
      withConnection: (work) => work(backend),
    };
    try {
      await requireTrustOrPassword(engine, authenticator, login, this.#log);
    } catch (error) {
      this.set = undefined;
      engine.connections.release(set);
      throw error;
    }
  }

  #sharedLogin(request: StartupRequest, pools: UserPools, node: NodeId): TrustedLogin {
    return {
      request,
      node,
      client: this.conn,
      fingerprint: pools.fingerprint,
      withConnection: (work) => pools.runCheck(node, work),
    };
  }

  /** Logs in without a server. Returns false if the rest of the login must wait for RESUME. */
  async #loginPaused(channel: Channel, request: StartupRequest): Promise<boolean> {
    const engine = this.#engine;
    await this.#awaitLoginDelay(request.client);
    this.#authenticator = await Authenticator.begin(engine.auth.login, channel, request.client);
    const cached = cachedLoginFor(request, engine);
    if (cached === undefined) return false;
    const { pools, access, login, node } = cached;
    pools.clientCount++;
    this.#sharedPools = pools;
    const authenticator = await beginLogin(engine, channel, request, this.#authenticator);
    const needsTrust = access.authMethod === "trust" && authenticator.isAnonymous;
    const isRefused =
      needsTrust && !(await isKnownAsTrusted(engine, this.#sharedLogin(request, pools, node)));
    if (isRefused || !(await authenticator.reuse(access))) {
      pools.clientCount--;
      this.#sharedPools = undefined;
      return false;
    }
    await this.#acquireSharedSlot();
    await this.#awaitPrimary();
    const shared = { mode: request.pool.mode, pools, login };
    this.#admit(channel, request, accessWithHost(shared, this.peer, engine.config));
    return true;
  }

  async #acquireSharedSlot(): Promise<void> {
    const engine = this.#engine;
    const { signal } = this.#abort;
    const { clients } = engine.process;
    const untilOpen = async () => {
      while (engine.isBlocked) {
        await engine.stateChanged(BLOCKED_POLL_MS);
        signal.throwIfAborted();
      }
    };
    // A drain may start during any wait. After a reload the engine may be several slots short.
    while (engine.isBlocked || !clients.hasSharedSlot) {
      await (engine.isBlocked ? this.#wait(untilOpen) : clients.borrowClientSlot());
      signal.throwIfAborted();
    }
    clients.acquireSharedSlot(this);
  }

  /** Login to a shared pool. The client acquires no connection until its first statement. */
  async #loginShared(channel: Channel, request: StartupRequest): Promise<SharedAccess> {
    const { signal } = this.#abort;
    await this.#acquireSharedSlot();
    return await this.#authenticateAndRun(channel, request, async (authenticator) => {
      const node = request.standby ?? primaryOrMain(this.#engine.state);
      if (node === undefined) throw allNodesDown();
      const startup = sharedStartup(request);
      const pools = this.#engine.sharedPools.of(startup, request);
      // An earlier attempt may have counted this client.
      if (this.#sharedPools !== undefined) this.#sharedPools.clientCount--;
      pools.clientCount++;
      this.#sharedPools = pools;
      const login = await pools.admit(authenticator, startup.settings, node, signal);
      if (authenticator.isAnonymous) {
        const trusted = this.#sharedLogin(request, pools, node);
        await requireTrustOrPassword(this.#engine, authenticator, trusted, this.#log);
      }
      return { mode: request.pool.mode, pools, login };
    });
  }

  /**
   * Authenticates by pool_hba.conf, then runs `admit`. A PAUSE for a server restart may start
   * during any wait.
   */
  async #authenticateAndRun<T>(
    channel: Channel,
    request: StartupRequest,
    enter: (authenticator: Authenticator) => Promise<T>,
  ): Promise<T> {
    const engine = this.#engine;
    await this.#awaitResume(request);
    const authenticator = await this.#retryDuringFailover(
      request,
      () => beginLogin(engine, channel, request, this.#authenticator),
      // A client can be prompted only once.
      () => !channel.hasResponded && this.#authenticator === undefined,
    );
    const result = await this.#retryDuringFailover(
      request,
      async () => {
        await this.#awaitPrimary();
        while (engine.gate.isPaused(request.pool.name)) {
          await this.#awaitResume(request);
          await this.#awaitPrimary();
        }
        this.#followAddressChange(request);
        return await enter(authenticator);
      },
      // The authenticator does not repeat its lookup.
      (error) => !(error instanceof AuthQueryUnavailable),
    );
    // A failover or a drain may have begun meanwhile.
    await this.#awaitPrimary();
    return result;
  }

  /** A crashed primary stays attached until its health check fails, so logins must outlast that. */
  async #retryDuringFailover<T>(
    { pool, replication }: StartupRequest,
    attempt: () => Promise<T>,
    isRepeatable: (error: unknown) => boolean,
  ): Promise<T> {
    for (;;) {
      const deadline = this.#engine.steadyClock() + this.#primaryWaitLeftMs;
      try {
        return await attempt();
      } catch (error) {
        const engine = this.#engine;
        const mayWait = pool.target !== "standby" && !replication && isRepeatable(error);
        const isOver = this.#abort.signal.aborted || engine.steadyClock() >= deadline;
        if (!mayWait || isOver || !isFailoverPending(engine, error)) throw error;
        await this.#wait(() => engine.stateChanged(RETRY_MS));
        this.#abort.signal.throwIfAborted();
        this.#primaryWaitLeftMs = deadline - engine.steadyClock();
      }
    }
  }

  /** The old server may be down by now. `ClientMoves` applies other changes after the login. */
  #followAddressChange(request: StartupRequest): void {
    const current = resolveRequest(this.#engine.config, request.client);
    const isSameLogin =
      current?.key === request.key && current.pool.password === request.pool.password;
    if (isSameLogin && request.standby === undefined)
      this.#engine = this.#engine.process.clusterOf(current.pool.server);
  }

  async #acquireSet(
    authenticator: Authenticator,
    request: StartupRequest,
    slot: Slot,
  ): Promise<BackendSet> {
    const engine = this.#engine;
    const { pool } = engine.process;
    const { accessValidator } = engine;
    while (!request.replication) {
      const set = pool.acquire(request.key, slot.index, engine.clock());
      if (set === undefined) break;
      this.set = set;
      const isAlive = !set.needsCheck || (await this.#checkIdle(set));
      const isCurrent =
        isAlive && engine.connections.isUsable(set) && (await accessValidator.isCurrent(set));
      // The check may have found a migration.
      if (isCurrent && engine.connections.isUsable(set)) {
        if (await this.#reuse(authenticator, set)) return set;
        break;
      }
      engine.connections.discard(set);
      this.set = undefined;
    }
    pool.evictIfFull(slot.index)?.close();
    const set = await openSet(authenticator, request, engine, this.#log, this.#abort.signal);
    pool.add(set, slot.index);
    return set;
  }

  async #checkIdle(set: BackendSet): Promise<boolean> {
    const { config, log } = this.#engine;
    const { pool } = this.#engine.process;
    set.needsCheck = false;
    const checks = set.backends.map((each) => each && checkIdle(each, config, log));
    if (!(await Promise.all(checks)).includes(false)) return true;
    // The others were probably dropped too, and each would cost another timeout.
    const { key } = set.identity;
    for (const other of pool.removeIdle((each) => each.needsCheck && each.identity.key === key))
      other.close();
    return false;
  }

  /** If authentication fails, the connections return to the pool. */
  async #reuse(authenticator: Authenticator, set: BackendSet): Promise<boolean> {
    let isAccepted = false;
    try {
      isAccepted = await authenticator.reuse(set);
      return isAccepted;
    } finally {
      if (!isAccepted) {
        this.set = undefined;
        this.#engine.connections.release(set);
      }
    }
  }

  /** Hands the connections and any pipelined data to the session. */
  #admit(channel: Channel, request: StartupRequest, access: BackendSet | SharedAccess): void {
    const engine = this.#engine;
    const { conn, source, startedAt, slot } = this;
    this.#aborting?.signal.throwIfAborted();
    this.#endAttempt(undefined);
    const { name: database, clientUser: user } = request.pool;
    if (this.#waitedMs > 0) engine.meters.waitCounterOf({ database, user })(this.#waitedMs);
    const log = this.#log;
    const client = new Client(engine, { conn, source, log, startedAt, request, slot, access });
    channel.onClosed = undefined;
    engine.process.clients.admit(this, client);
    client.session.run(() => client.begin(channel));
  }

  // ---------------------------------------------------------------- queueing

  get wait(): ClientWait | undefined {
    const isQueued = this.#waitingSince !== Number.POSITIVE_INFINITY;
    const since = isQueued ? this.#waitingSince : this.startedAt;
    const isSlow = this.#engine.clock() - since >= SLOW_LOGIN_MS && !this.#channel?.awaitsPeer;
    if (!isQueued && !isSlow) return undefined;
    return { since, isLoggedIn: this.set !== undefined, awaitsServer: !this.#isAwaitingSlot };
  }

  /** Whether only reserved_connections are left. */
  get #isFull(): boolean {
    const { config } = this.#engine;
    const { clients } = this.#engine.process;
    return config.reserved_connections > 0 && clients.unreservedSlots < 0;
  }

  async #findSlot(): Promise<void> {
    if (!(await this.#engine.process.clients.findSlot(this))) throw onlyReservedLeft();
  }

  /** Waits after failed logins of this user from the same address. */
  async #awaitLoginDelay({ user }: ClientStartup): Promise<void> {
    const origin = originOf(user, this.peer);
    this.#attempt ??= await this.#engine.process.loginDelays.begin(origin, this.#abort.signal);
  }

  /** `sqlstate` is undefined on success. */
  #endAttempt(sqlstate: string | undefined): void {
    const attempt = this.#attempt;
    this.#attempt = undefined;
    if (attempt === undefined) return;
    const hasAnswered = this.#channel?.hasResponded === true;
    this.#engine.process.loginDelays.end(
      attempt,
      { hasResponded: hasAnswered, sqlstate },
      this.#log,
    );
  }

  /** Waits while the database is paused. Rejects if it is disabled. */
  async #awaitResume({ client: { database } }: StartupRequest): Promise<void> {
    const { gate } = this.#engine;
    if (gate.isDisabled(database)) {
      throw new NotAccepting(`database does not allow connections: ${database}`, {
        condition: "disabled_database",
      });
    }
    if (gate.isPaused(database))
      await this.#wait(() => gate.untilResumed(database, this.#abort.signal));
  }

  async #awaitPrimary(): Promise<void> {
    if (this.request?.pool.target === "standby") return;
    this.#primaryWaitLeftMs = await this.#wait(() =>
      awaitPrimary(this.#engine, this.#abort.signal, this.#primaryWaitLeftMs),
    );
  }

  async #awaitSlot(): Promise<Slot> {
    const { slots } = this.#engine.process;
    if (slots.freeCount === 0) requireFreeDescriptor();
    const waitStart = this.#engine.clock();
    const acquired = slots.acquire(this.#abort.signal, this, waitStart);
    const waitedMs = () => (acquired instanceof Promise ? this.#engine.clock() - waitStart : 0);
    this.#isAwaitingSlot = true;
    try {
      const slot = await this.#wait(() => acquired);
      this.#assignSlot(slot, waitedMs());
      return slot;
    } catch (error) {
      // Not counted per pool, since the client's names are not authenticated.
      this.#engine.meters.waits.add(waitedMs() / 1000);
      throw error;
    } finally {
      this.#isAwaitingSlot = false;
    }
  }

  /** Waiting does not count toward authentication_timeout. */
  async #wait<T>(operation: () => Promise<T> | T): Promise<T> {
    const { clock } = this.#engine;
    const waitStart = clock();
    this.#waitingSince = waitStart;
    const result = await operation();
    this.#waitingSince = Number.POSITIVE_INFINITY;
    this.since += clock() - waitStart;
    return result;
  }

  #assignSlot(slot: Slot, waitedMs: number): void {
    this.slot = slot;
    this.source.pid = slot.pid;
    this.source.id = this.#engine.process.slots.newVirtualPid();
    this.#waitedMs = Math.max(0, waitedMs);
    this.#engine.meters.waits.add(this.#waitedMs / 1000);
    this.#engine.process.clients.onSlotAcquired(slot, this);
  }

  // ---------------------------------------------------------------- rejection

  /** Unlike `isOperator`, true only after authentication. */
  get isConsoleSession(): boolean {
    return this.consoleActivityAt !== undefined;
  }

  /** Whether authentication_timeout applies. */
  get isLoggingIn(): boolean {
    return !this.isConsoleSession && this.#waitingSince === Infinity;
  }

  /** Handles authentication_timeout. Pgpool-II and PostgreSQL close without a message. */
  timedOut(): void {
    this.since = Number.POSITIVE_INFINITY; // fire only once: a server or external service may still be pending
    const condition = "authentication_timeout";
    if (this.startup !== undefined && hasMessageFor(condition, this.#engine.config)) {
      this.terminate(new AuthenticationFailed("authentication timeout", { condition }));
      return;
    }
    this.#log.write("LOG", `authentication timeout${clientSuffix(this.peer, this.startup)}`);
    this.terminate(new ChannelClosed("authentication timeout"));
    this.conn.destroy();
  }

  /** Aborts all waits and reports `reason` to the client. */
  terminate(reason: Error): void {
    const channel = this.#channel ?? this.#startHandshake();
    this.#abort.abort(reason);
    channel.abort(reason);
  }

  #refuse(thrown: unknown): void {
    try {
      this.#endAttempt(sqlstateOf(thrown));
      // For an aborted wait, report the abort reason.
      const { aborted, reason } = this.#abort.signal;
      const error: unknown = aborted && !(thrown instanceof ChannelClosed) ? reason : thrown;
      rejectClient(this.#engine, this, error, this.#log);
    } finally {
      this.#release();
    }
  }

  /** Releases whatever the login has acquired so far. */
  #release(): void {
    if (this.set !== undefined) this.#engine.connections.discard(this.set);
    if (this.#sharedPools !== undefined) this.#sharedPools.clientCount--;
    this.#engine.process.clients.remove(this);
  }
}

const onlyReservedLeft = () => new TooManyClients("Sorry, too many clients already");
