/**
 * The transaction pools of one user and database, one per server. Opens connections with an
 * authenticated client's credentials, and admits later clients without a new connection.
 */

import { BackendRefused } from "../../core/auth/client.ts";
import type { BackendSecret } from "../../core/auth/dialogue.ts";
import { BackendUnavailable, type PgpoolError } from "../../core/base/errors.ts";
import type { Clock, Log } from "../../core/base/ports.ts";
import { type NodeId, primaryOrMain } from "../../core/base/state.ts";
import type { Limits } from "../../core/config/workers.ts";
import type { LogIn } from "../auth/startup.ts";
import type { Backend, Greeting, SetDemand } from "../backend/backend.ts";
import { checkIdle } from "../backend/idle_check.ts";
import type { Gate } from "../pool/gate.ts";
import type { OpenedAs } from "../pool/kept_access.ts";
import { SharedStatements } from "../session/statements/shared_statements.ts";
import type { Meters } from "../stats/meter.ts";
import type { HiddenCode } from "./code/hidden_code.ts";
import type { ConnectionCaps } from "./connection_caps.ts";
import { byNode, ConnectionOpener, type OpeningEngine } from "./connection_opener.ts";
import { openInPlace } from "./full_server.ts";
import { isDenied, isFull, roleReplaced } from "./login_refused.ts";
import { takeTriggersSettings, undoTrigger } from "./login_trigger.ts";
import { OwnLogins } from "./own_logins.ts";
import type { ServerConnection } from "./server_connection.ts";
import { type Lessee, type PoolLimits, ServerPool } from "./server_pool.ts";
import {
  AUTHORIZATION,
  noSettings,
  ownNamesOf,
  type SessionSettings,
  settingsOf,
} from "./session_settings.ts";
import { type SharedStartup, withAsciiName } from "./startup_settings.ts";

export interface PoolingEngine extends OpeningEngine {
  readonly gate: Gate;
  /** This engine's share of the configured limits. */
  readonly limits: Limits;
  /** Whether new clients are rejected. */
  readonly isClosing: boolean;
  readonly meters: Meters;
  readonly clock: Clock;
  readonly timeOfDay: Clock;
  terminateClientsOf(pools: UserPools, error: PgpoolError): void;
}

type UserPoolsWorld = {
  readonly engine: PoolingEngine;
  readonly log: Log;
  limits(): PoolLimits;
  readonly caps: ConnectionCaps;
  /** Whether the node is in use and the database is not paused. */
  isServing(node: NodeId): boolean;
  cancel(backend: Backend): void;
};

/** The password or key that opens connections. The next client is checked against it. */
type Access = { readonly demand: SetDemand; readonly secret: BackendSecret | undefined };

/** What a client receives when it has logged in. */
export type LoginResult = {
  readonly settings: SessionSettings;
  /** Settings that require privileges. */
  readonly privileged: readonly string[];
  readonly reported: ServerConnection["reported"];
  readonly greeting: Greeting;
  readonly demand: SetDemand;
  /** See `LoginInfo`. */
  readonly isSerializable: boolean;
};

const INVALID_BYTES = "22021";
const GREETINGS_MAX = 100;
/** How long a login waits for a pooled connection. */
const FREE_WITHIN_MS = 1000;

/** One client's login. `startedAt` is a `performance.now()` timestamp. */
type Attempt = {
  readonly logIn: LogIn;
  readonly settings: SessionSettings;
  readonly node: NodeId;
  readonly signal: AbortSignal;
  readonly beganAt: number;
};

export class UserPools {
  readonly statements = new SharedStatements();
  readonly hiddenCode: HiddenCode;
  readonly user: string;
  readonly database: string;
  readonly #opener: ConnectionOpener;
  readonly #world: UserPoolsWorld;
  readonly #pools: (ServerPool | undefined)[] = [];
  #access: Access | undefined;
  /** The next client must log in to a server itself, because roles may have changed. */
  #mustProve = false;
  /** The connection of the last successful access check. */
  #checked: ServerConnection | undefined;
  /** The role metadata that the login cache depends on. */
  #greetedAs: OpenedAs | undefined;
  /** Clients authenticating directly with a server. They may never send a password. */
  readonly #alone = new OwnLogins(() => this.#world.limits().size);
  /** Authenticated clients running a login trigger. */
  readonly #triggered = new OwnLogins(() => this.#world.limits().size);
  /** Keyed by startup settings. */
  readonly #greetings = new Map<
    string,
    { readonly coming: Promise<LoginResult>; told?: LoginResult }
  >();
  /** The first login also checks whether reads run implicit code. */
  #hasGreeted = false;
  /** Whether the user may read pg_proc. A denied lookup slows all users' writes for a minute. */
  mayReadCode = false;
  clientCount = 0;

  constructor(options: {
    readonly user: string;
    readonly database: string;
    readonly startup: SharedStartup;
    /** The same object for all users of the database. */
    readonly hiddenCode: HiddenCode;
    readonly world: UserPoolsWorld;
  }) {
    this.user = options.user;
    this.database = options.database;
    const { user, database, startup, world } = options;
    this.#opener = new ConnectionOpener(world, { user, database, startup: startup.packet }, this);
    this.#world = options.world;
    this.hiddenCode = options.hiddenCode;
  }

  pool(node: NodeId): ServerPool {
    let pool = this.#pools[node];
    if (pool === undefined) {
      const world = this.#world;
      pool = new ServerPool({
        limits: () => world.limits(),
        clock: () => world.engine.steadyClock(),
        caps: world.caps,
        isServing: () => world.isServing(node),
        keepsMin: () => this.clientCount > 0 && !world.engine.isClosing,
        isStandby: () => node !== primaryOrMain(world.engine.state),
        open: () => this.#open(node),
        check: ({ backend }) => checkIdle(backend, world.engine.config, world.log),
        watch: (server) => this.#watch(node, server),
        cancel: ({ backend }) => world.cancel(backend),
      });
      this.#pools[node] = pool;
      world.caps.add(pool, { node, user: this.user, database: this.database });
    }
    return pool;
  }

  /** By node id; undefined before the first use. */
  get pools(): readonly (ServerPool | undefined)[] {
    return this.#pools;
  }

  get isEmpty(): boolean {
    return this.clientCount === 0 && this.#pools.every((pool) => pool?.isEmpty !== false);
  }

  // ---------------------------------------------------------------- connections

  async #open(node: NodeId): Promise<ServerConnection> {
    const access = this.#access;
    if (access === undefined) throw new BackendUnavailable("no client has logged in yet");
    const server = await this.#opener.withSecret(node, access.secret);
    await undoTrigger(server);
    return server;
  }

  #watch(node: NodeId, server: ServerConnection): void {
    server.onIdleLost ??= this.#dropperOf(node, server);
    server.backend.watch(server.onIdleLost);
  }

  #dropperOf(node: NodeId, server: ServerConnection): () => void {
    return () => {
      this.pool(node).drop(server);
      const why = "an idle connection was closed by the server";
      this.#world.engine.control.lost(node, "shutdown", why);
    };
  }

  /** Acquires a connection for a short internal query, queueing with the clients. */
  async lease(
    node: NodeId,
    settings: SessionSettings,
    signal: AbortSignal,
  ): Promise<ServerConnection> {
    for (;;) {
      const server = await this.#acquire(node, settings, signal);
      if (!server.needsCheck || (await this.pool(node).check(server))) return server;
    }
  }

  #acquire(
    node: NodeId,
    settings: SessionSettings,
    signal: AbortSignal,
  ): Promise<ServerConnection> {
    const pool = this.pool(node);
    return new Promise((resolve, reject) => {
      const give = () => {
        pool.leave(lessee);
        reject(signal.reason as Error);
      };
      const lessee: Lessee = {
        settings,
        awaits: undefined,
        holdsOther: false,
        granted: (server) => {
          signal.removeEventListener("abort", give);
          if (signal.aborted) pool.give(server);
          else resolve(server);
        },
        refused: (error) => {
          signal.removeEventListener("abort", give);
          reject(error);
        },
      };
      if (signal.aborted) {
        reject(signal.reason as Error);
        return;
      }
      signal.addEventListener("abort", give, { once: true });
      const server = pool.take(lessee);
      if (server === undefined) pool.wait(lessee);
      else lessee.granted(server);
    });
  }

  /** Runs an internal query on a pooled connection. */
  async ask<T>(
    node: NodeId,
    signal: AbortSignal,
    question: (backend: Backend) => Promise<T>,
  ): Promise<T> {
    const server = await this.lease(node, noSettings, signal);
    try {
      await server.leaveShortTimeout();
      return await question(server.backend);
    } catch (error) {
      server.isOutdated = true;
      throw error;
    } finally {
      this.pool(node).give(server);
    }
  }

  /**
   * Roles or settings may have changed, so new clients must not use the existing connections. They
   * serve current clients until the next login, since the old password may no longer work.
   */
  doubtAccess(): void {
    this.#mustProve = true;
  }

  /** The user name now refers to another role, whose privileges current clients must not get. */
  roleReplaced(): void {
    this.doubtAccess();
    this.#world.engine.terminateClientsOf(this, roleReplaced(this.user));
    this.#renew();
  }

  forgetGreetings(): void {
    this.#greetings.clear();
  }

  #renew(): void {
    this.forgetGreetings();
    for (const pool of this.#pools) pool?.renew();
  }

  // ---------------------------------------------------------------- login

  /** The result of `admit` if no round trip is needed; otherwise undefined. */
  enterAtOnce(settings: SessionSettings, node: NodeId): LoginResult | undefined {
    if (this.#mustProve || this.#access?.demand !== "trust") return undefined;
    return this.#isKnownToBeCurrent(node) ? this.#greetings.get(settings.key)?.told : undefined;
  }

  /** Whether a cached check covers this login, so it needs no connection. */
  #isKnownToBeCurrent(node: NodeId): boolean {
    const server = this.#checked;
    if (server?.backend.node !== node || server.isOutdated || server.backend.closed) return false;
    const { keptAccess } = this.#world.engine;
    return keptAccess.isKnownToBeCurrent({ identity: this, openedAs: server.openedAs });
  }

  /** Logs a client in with its startup settings. Rejects with the error to send to it. */
  async enter(
    logIn: LogIn,
    settings: SessionSettings,
    node: NodeId,
    signal: AbortSignal,
  ): Promise<LoginResult> {
    const attempt = { logIn, settings, node, signal, beganAt: performance.now() };
    for (;;) {
      const access = this.#mustProve ? undefined : this.#access;
      const verdict = access && (await this.#judge(settings, node, signal));
      if (verdict === "changed") {
        if (access === this.#access) this.doubtAccess();
        continue;
      }
      if (access === undefined || verdict === "busy") {
        if (this.#alone.areTooMany) {
          await this.#alone.untilOneEnds(signal);
          continue; // a pooled connection may exist by now
        }
        try {
          return await this.#enterAlone(attempt);
        } catch (error) {
          if (isFull(error) && this.#mayShare(node)) continue;
          throw error;
        }
      }
      await logIn.reuse(access);
      signal.throwIfAborted();
      if (this.#hasLoginTrigger) return await this.#runTrigger(attempt, access);
      return await this.#greeting(settings, () => this.#greetInTurn(settings, node));
    }
  }

  get #hasLoginTrigger(): boolean {
    return this.#greetedAs?.hasLoginTrigger === true;
  }

  /** Opens a connection for an authenticated client, to fire the login trigger. */
  async #runTrigger(attempt: Attempt, { secret }: Access): Promise<LoginResult> {
    const { settings, node, signal } = attempt;
    while (this.#triggered.areTooMany) await this.#triggered.untilOneEnds(signal);
    const opening = this.#openOwn(attempt, () => this.#opener.withSecret(node, secret));
    return await this.#withOwn(this.#triggered, node, opening, (server) =>
      this.#greetByTrigger(settings, server),
    );
  }

  /**
   * Checks that PostgreSQL would still accept this user with the same settings. Returns `busy` if
   * no connection is free, so that an operator can still log in to investigate.
   */
  async #judge(
    wanted: SessionSettings,
    node: NodeId,
    signal: AbortSignal,
  ): Promise<"same" | "changed" | "busy"> {
    if (this.#isKnownToBeCurrent(node)) return "same";
    // The client needs a dedicated connection anyway, and opening one here would fire the trigger
    // twice.
    const mayGoAlone = this.#hasLoginTrigger && !this.#alone.areTooMany;
    if (mayGoAlone && this.pool(node).idleCount === 0) return "busy";
    const patience = AbortSignal.timeout(FREE_WITHIN_MS);
    let server: ServerConnection;
    try {
      server = await this.lease(node, wanted, AbortSignal.any([signal, patience]));
    } catch (error) {
      signal.throwIfAborted();
      if (patience.aborted) return "busy";
      if (isDenied(error)) return "changed";
      throw error;
    }
    const { openedAs, backend } = server;
    try {
      if (server.settings.values.has(AUTHORIZATION)) await server.become(noSettings);
      await server.leaveShortTimeout();
      const backends = byNode(backend);
      const { keptAccess } = this.#world.engine;
      if (!(await keptAccess.isCurrent({ identity: this, backends, openedAs }))) return "changed";
      const isAsProven = !this.#mustProve && backend.demand === this.#access?.demand;
      if (!isAsProven || this.#noteRole(server) === "changed") return "changed";
      this.#checked = server;
      return "same";
    } catch {
      server.isOutdated = true;
      return "changed";
    } finally {
      this.pool(node).give(server);
    }
  }

  /**
   * Compares with the last login, since `AccessValidator` cannot see changes from before a
   * connection was opened.
   */
  #noteRole({ openedAs }: ServerConnection): "same" | "changed" {
    const before = this.#greetedAs;
    this.#greetedAs = openedAs;
    if (openedAs?.answer !== before?.answer) this.forgetGreetings();
    const isSame = (["settings", "role", "database", "hasLoginTrigger"] as const).every(
      (fact) => openedAs?.[fact] === before?.[fact],
    );
    return isSame ? "same" : "changed";
  }

  /** Opens a connection with the client's password. Concurrency is limited. */
  async #enterAlone(attempt: Attempt): Promise<LoginResult> {
    const { logIn, settings, node, signal } = attempt;
    const secretFor = logIn.secretFor.bind(logIn);
    const opening = this.#openOwn(attempt, () => this.#opener.open(node, secretFor, signal));
    return await this.#withOwn(this.#alone, node, opening, async (server) => {
      const { demand } = server.backend;
      logIn.conclude([demand]);
      this.#access = { demand, secret: await logIn.secretGiven(demand) };
      if (this.#noteRole(server) === "changed" || this.#mustProve) this.#renew();
      this.#mustProve = false;
      if (server.openedAs?.hasLoginTrigger === true)
        return await this.#greetByTrigger(settings, server);
      return await this.#greeting(settings, () => this.#greet(settings, server));
    });
  }

  async #openOwn(
    { logIn, node, signal, beganAt }: Attempt,
    open: () => Promise<ServerConnection>,
  ): Promise<ServerConnection> {
    const pool = this.pool(node);
    const lease = (patience: AbortSignal) => {
      // Waiting helps only if this pool or its other logins have connections.
      const hasOthers = pool.size > 0 || this.#alone.count + this.#triggered.count > 1;
      if (!hasOthers || this.#mayShare(node)) return undefined;
      return this.lease(node, noSettings, AbortSignal.any([signal, patience]));
    };
    return await openInPlace(open, { pool, beganAt, lease }).catch((error: unknown) => {
      throw logIn.toldOf(error);
    });
  }

  /** Uses a connection outside the pool's limits, then adds it to the pool if it fits. */
  #withOwn(
    logins: OwnLogins,
    node: NodeId,
    opening: Promise<ServerConnection>,
    use: (server: ServerConnection) => Promise<LoginResult>,
  ): Promise<LoginResult> {
    return logins.during(async () => {
      const server = await opening;
      try {
        return await use(server);
      } catch (error) {
        // The trigger's session state may remain.
        server.isOutdated ||= server.openedAs?.hasLoginTrigger === true;
        throw error;
      } finally {
        const pool = this.pool(node);
        if (pool.has(server)) pool.give(server);
        else if (this.#access !== undefined && pool.hasRoom && !server.isOutdated) pool.add(server);
        else server.backend.close();
      }
    });
  }

  /** Reported parameters depend only on the settings, so clients share the result. */
  async #greeting(
    settings: SessionSettings,
    ask: () => Promise<LoginResult>,
  ): Promise<LoginResult> {
    const { key } = settings;
    let greeting = this.#greetings.get(key);
    if (greeting === undefined) {
      if (this.#greetings.size >= GREETINGS_MAX) this.#greetings.clear();
      greeting = { coming: ask() };
      this.#greetings.set(key, greeting);
      greeting.coming.catch(() => this.#greetings.delete(key));
    }
    greeting.told = await greeting.coming;
    return greeting.told;
  }

  async #greetInTurn(settings: SessionSettings, node: NodeId): Promise<LoginResult> {
    // Other clients wait for the same result, so it is not cancelled when this client disconnects.
    const patience = AbortSignal.timeout(FREE_WITHIN_MS);
    const server = await this.lease(node, settings, patience).catch((error) => {
      if (!patience.aborted) throw error;
    });
    if (server === undefined) return await this.#greetAlone(settings, node);
    try {
      return await this.#greet(settings, server);
    } catch (error) {
      if (!(error instanceof BackendRefused)) server.isOutdated = true;
      throw error;
    } finally {
      this.pool(node).give(server);
    }
  }

  /** Fallback when no pooled connection becomes free. */
  async #greetAlone(settings: SessionSettings, node: NodeId): Promise<LoginResult> {
    if (this.#alone.areTooMany) return await this.#greetInTurn(settings, node);
    try {
      return await this.#withOwn(this.#alone, node, this.#open(node), (server) =>
        this.#greet(settings, server),
      );
    } catch (error) {
      if (!isFull(error) || !this.pool(node).hasConnections || this.#hasLoginTrigger) throw error;
      return await this.#greetInTurn(settings, node);
    }
  }

  /** Whether pooled connections can serve a login when the server is full. */
  #mayShare(node: NodeId): boolean {
    const isProven = this.#access !== undefined && !this.#mustProve;
    return isProven && this.pool(node).hasConnections && !this.#hasLoginTrigger;
  }

  async #greetByTrigger(settings: SessionSettings, server: ServerConnection): Promise<LoginResult> {
    const made = await takeTriggersSettings(server, this);
    return await this.#greet(settingsOf(new Map([...settings.values, ...made.values])), server);
  }

  async #greet(settings: SessionSettings, server: ServerConnection): Promise<LoginResult> {
    // A partial value, such as `ISO` for DateStyle, must not inherit the rest from the previous
    // client.
    await server.become(noSettings);
    await server.become(settings).catch((error: unknown) => {
      if (!(error instanceof BackendRefused) || error.code !== INVALID_BYTES) throw error;
      return server.become(settingsOf(withAsciiName(settings.values)));
    });
    const { hiddenCode, user } = this;
    const own = ownNamesOf(settings.values);
    const question = { own, suspected: [], hidden: !this.#hasGreeted, functions: false };
    const remains = await server.examine(question, user);
    this.#hasGreeted = true;
    this.mayReadCode ||= remains.hiddenInReads !== undefined;
    hiddenCode.isInReads = remains.hiddenInReads ?? hiddenCode.isInReads;
    const { secretKey, negotiated, demand, processId } = server.backend;
    const { reported } = server;
    const parameters = new Map(reported.frames);
    const greeting = { processId, secretKey, parameters, negotiated, notices: [] };
    const { privileged } = remains;
    const isSerializable = server.openedAs?.isSerializable === true;
    return { settings: remains.settings, privileged, reported, greeting, demand, isSerializable };
  }
}
