/**
 * The shared connections of one user in one database, a pool for each server: how they are opened once a
 * client has shown its password, and how the next client is let in without one of its own.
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
  /** The limits of this engine, which are a part of the configured ones when there are several engines. */
  readonly limits: Limits;
  /** Whether no further clients are let in. */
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
  /** Those of them that not every role may set. */
  readonly privileged: readonly string[];
  readonly reported: ServerConnection["reported"];
  readonly greeting: Greeting;
  readonly demand: SetDemand;
  /** See `OpenedAs`. */
  readonly isSerializable: boolean;
};

const INVALID_BYTES = "22021";
const GREETINGS_MAX = 100;
/** How long a log-in waits for a shared connection. */
const FREE_WITHIN_MS = 1000;

/** The log-in of one client. `beganAt` is a time of `performance.now()`. */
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
  /** The connection on which a server has last said that they have not. */
  #checked: ServerConnection | undefined;
  /** The facts about the role on which the greetings are based. */
  #greetedAs: OpenedAs | undefined;
  /** The clients that are logging in to a server themselves. They may never give their password. */
  readonly #alone = new OwnLogins(() => this.#world.limits().size);
  /** Those that have given it, and for which a login trigger runs. */
  readonly #triggered = new OwnLogins(() => this.#world.limits().size);
  /** The greetings by the settings that clients give when they connect. */
  readonly #greetings = new Map<
    string,
    { readonly coming: Promise<LoginResult>; told?: LoginResult }
  >();
  /** The first greeting also asks whether reads run hidden code. */
  #hasGreeted = false;
  /** Whether the user may read pg_proc. A question that is refused makes the writes of all users slower for a minute. */
  mayReadCode = false;
  /** How many clients there are now. */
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

  /** Takes a connection for a short question, in turn with the waiting clients. */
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

  /** Asks a server on a connection that no client is using. */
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
   * Roles or settings may have changed since the connections were opened, so new clients must not get them. They serve the
   * present clients until the next log-in, as the old password may open no others.
   */
  doubtAccess(): void {
    this.#mustProve = true;
  }

  /** Another role has the user's name now. The present clients must not get its rights. */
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

  // ---------------------------------------------------------------- log-in

  /** The result of `enter` when neither the client nor a server must be asked anything; otherwise undefined. */
  enterAtOnce(settings: SessionSettings, node: NodeId): LoginResult | undefined {
    if (this.#mustProve || this.#access?.demand !== "trust") return undefined;
    return this.#isKnownToBeCurrent(node) ? this.#greetings.get(settings.key)?.told : undefined;
  }

  /** Whether the last check also serves this log-in, which then need not wait for a connection. */
  #isKnownToBeCurrent(node: NodeId): boolean {
    const server = this.#checked;
    if (server?.backend.node !== node || server.isOutdated || server.backend.closed) return false;
    const { keptAccess } = this.#world.engine;
    return keptAccess.isKnownToBeCurrent({ identity: this, openedAs: server.openedAs });
  }

  /** Logs a client in, with the settings of its start-up packet. Rejects with the error for the client. */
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
          continue; // meanwhile there may be a shared connection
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

  /** Opens a connection for a client that has shown its password, so that the login trigger runs for it. */
  async #runTrigger(attempt: Attempt, { secret }: Access): Promise<LoginResult> {
    const { settings, node, signal } = attempt;
    while (this.#triggered.areTooMany) await this.#triggered.untilOneEnds(signal);
    const opening = this.#openOwn(attempt, () => this.#opener.withSecret(node, secret));
    return await this.#withOwn(this.#triggered, node, opening, (server) =>
      this.#greetByTrigger(settings, server),
    );
  }

  /**
   * Whether PostgreSQL would still accept this user with the same settings. Busy: there was no free
   * connection for the query. An operator who connects to find the cause must not have to wait for one.
   */
  async #judge(
    wanted: SessionSettings,
    node: NodeId,
    signal: AbortSignal,
  ): Promise<"same" | "changed" | "busy"> {
    if (this.#isKnownToBeCurrent(node)) return "same";
    // The client needs a connection of its own anyway, and one that is opened here would run the trigger once more.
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

  /** Compares role, database and settings with those of the last log-in, since `KeptAccess` sees no change before a connection was opened. */
  #noteRole({ openedAs }: ServerConnection): "same" | "changed" {
    const before = this.#greetedAs;
    this.#greetedAs = openedAs;
    if (openedAs?.answer !== before?.answer) this.forgetGreetings();
    const isSame = (["settings", "role", "database", "hasLoginTrigger"] as const).every(
      (fact) => openedAs?.[fact] === before?.[fact],
    );
    return isSame ? "same" : "changed";
  }

  /** Opens a connection with the client's own password. Only some clients may do so at the same time. */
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
      // Waiting helps only when this pool or its other log-ins have connections.
      const hasOthers = pool.size > 0 || this.#alone.count + this.#triggered.count > 1;
      if (!hasOthers || this.#mayShare(node)) return undefined;
      return this.lease(node, noSettings, AbortSignal.any([signal, patience]));
    };
    return await openInPlace(open, { pool, beganAt, lease }).catch((error: unknown) => {
      throw logIn.toldOf(error);
    });
  }

  /** A log-in uses a connection beyond the pool's limits. The pool gets it afterwards if it has room. */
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
        // What the trigger has left may still be there.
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

  /** The parameters that a server reports for these settings. They are the same for all clients. */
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

  /** No shared connection has become free, so one is opened for the greeting. */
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

  /** Whether the pool has connections that can serve a log-in, for which the server has no room. */
  #mayShare(node: NodeId): boolean {
    const isProven = this.#access !== undefined && !this.#mustProve;
    return isProven && this.pool(node).hasConnections && !this.#hasLoginTrigger;
  }

  async #greetByTrigger(settings: SessionSettings, server: ServerConnection): Promise<LoginResult> {
    const made = await takeTriggersSettings(server, this);
    return await this.#greet(settingsOf(new Map([...settings.values, ...made.values])), server);
  }

  async #greet(settings: SessionSettings, server: ServerConnection): Promise<LoginResult> {
    // A value may be partial, as `ISO` for DateStyle is. It must not be completed from that of the last client.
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
