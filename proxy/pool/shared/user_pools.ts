/**
 * The transaction pools of one user and database, one per server. Opens connections with an
 * authenticated client's credentials, and admits later clients without a new connection.
 */

import { BackendRefused } from "../../../core/auth/client.ts";
import type { BackendSecret } from "../../../core/auth/exchange.ts";
import { BackendUnavailable, type PgpoolError } from "../../../core/base/errors.ts";
import type { Clock, Log } from "../../../core/base/ports.ts";
import { type NodeId, primaryOrMain } from "../../../core/base/state.ts";
import { limitsAllModes } from "../../../core/config/pool_limits.ts";
import type { PoolSettings } from "../../../core/config/pools/resolve.ts";
import type { Limits } from "../../../core/config/workers.ts";
import { configuredSecret } from "../../auth/forced_user.ts";
import type { Authenticator } from "../../auth/startup.ts";
import type { RelationCache } from "../../catalog/lookups/relcache.ts";
import type {
  PoolState,
  PoolStateDeps,
  PoolStates,
  StartupState,
} from "../../isolation/pool_state.ts";
import type { StatementParser } from "../../parser/parser.ts";
import type { Backend, BackendAuthMethod, LoginResponse } from "../../server/backend.ts";
import type { CancelGuard } from "../../server/cancel_guard.ts";
import { checkIdle } from "../../server/idle_check.ts";
import { IdentityReplaced, type ReplacedObject, type Role } from "../../server/login_identity.ts";
import { isDenied, isTooManyConnections } from "../../server/login_refused.ts";
import { noSettings, type SessionSettings } from "../../server/session_settings.ts";
import type { Meters } from "../../stats/meters.ts";
import { isSameAccess, type LoginInfo, UNVERIFIABLE_TTL_MS } from "../access_validator.ts";
import type { Gate } from "../gate.ts";
import { BlockDefaultsCache } from "./block_defaults.ts";
import type { Borrower } from "./borrower.ts";
import type { ConnectionCaps } from "./connection_caps.ts";
import {
  byNode,
  type ConnectingEngine,
  ConnectionOpener,
} from "./connections/connection_opener.ts";
import { type OwnedPool, openOrEvict } from "./connections/idle_eviction.ts";
import type { ServerConnection } from "./connections/server_connection.ts";
import type { LimitShare, LimitShares } from "./limit_shares.ts";
import { CheckBatcher } from "./login/check_batcher.ts";
import { openOrReplace } from "./login/full_server.ts";
import { LoginCache } from "./login/login_cache.ts";
import type { LoginCapacity } from "./login/login_capacity.ts";
import { LoginLimiter } from "./login/login_limiter.ts";
import { undoTrigger } from "./login/login_trigger.ts";
import type { SharedStartup } from "./login/startup_settings.ts";
import { PoolConfig, templateLimits } from "./pool_config.ts";
import type { PoolLimits } from "./pool_limits.ts";
import { QueryWaitTimeout } from "./queue/acquire_errors.ts";
import { ServerPool } from "./server_pool.ts";
import { lockChecksOf } from "./stalls/lock_checks.ts";

export interface PoolingEngine extends ConnectingEngine {
  readonly cancelGuard: CancelGuard;
  readonly gate: Gate;
  /** This engine's share of the configured limits. */
  readonly limits: Limits;
  readonly process: {
    /** New clients are rejected. */
    readonly isClosing: boolean;
    /** Undefined without workers. */
    readonly others?: { readonly shares: LimitShares } | undefined;
  };
  readonly meters: Meters;
  readonly clock: Clock;
  readonly timeOfDay: Clock;
  readonly relcache: RelationCache;
  readonly parser: StatementParser;
  terminateClientsOf(pools: UserPools, error: PgpoolError): void;
}

type UserPoolsDeps = {
  readonly engine: PoolingEngine;
  readonly log: Log;
  readonly loginCapacity: LoginCapacity;
  readonly caps: ConnectionCaps;
  readonly states: PoolStates;
  /** Whether the node is in use and the database is not paused. */
  isServing(node: NodeId): boolean;
  cancel(backend: Backend): void;
  /** The pools of all users and databases for this node. */
  poolsOn(node: NodeId): readonly (OwnedPool & { readonly pools: UserPools })[];
  withBackgroundConnection(
    pools: UserPools,
    ...args: Parameters<PoolStateDeps["withConnection"]>
  ): Promise<void>;
};

/** The password or key that opens connections. The next client is checked against it. */
type Access = {
  readonly authMethod: BackendAuthMethod;
  readonly secret: BackendSecret | undefined;
  /** When the server must verify the password again, by the steady clock. */
  readonly expiresAt: number;
};

/** What a client receives when it has logged in. */
export type LoginResult = StartupState & {
  readonly loginResponse: LoginResponse;
  readonly demand: BackendAuthMethod;
  /** See `LoginInfo`. */
  readonly isSerializable: boolean;
};

/** How long a login waits for a pooled connection. */
const ACQUIRE_TIMEOUT_MS = 1000;
/** The same for an exhausted pool in session mode, where a release is unlikely. */
const SESSION_ACQUIRE_TIMEOUT_MS = 100;
/** The same for a lock check, while the stall reserve may be full. */
const LOCK_CHECK_ACQUIRE_TIMEOUT_MS = 20;
/** How long an access check covers further logins to a busy pool. */
const ACCESS_TTL_MS = 10_000;

/** `unchecked`: the client must log in to the server itself. */
type Verdict = "same" | "changed" | "unchecked";

/** One client's login. `startedAt` is a `performance.now()` timestamp. */
type Attempt = {
  /** Only a new connection can verify the client's password. */
  readonly needsServerLogin?: boolean;
  readonly authenticator: Authenticator;
  readonly settings: SessionSettings;
  readonly node: NodeId;
  readonly signal: AbortSignal;
  readonly startedAt: number;
};

type AcquireOptions = Pick<Borrower, "hasPriority" | "isBackground" | "isPoll">;

export class UserPools {
  readonly state: PoolState;
  readonly blockDefaults: BlockDefaultsCache;
  /** The database name that clients use. `user` and `database` are the server's names. */
  readonly name: string;
  /** As resolved for the first client. */
  readonly settings: PoolSettings;
  readonly user: string;
  readonly database: string;
  readonly #opener: ConnectionOpener;
  readonly #deps: UserPoolsDeps;
  readonly #pools: (ServerPool | undefined)[] = [];
  /** By node id: this worker's share of the pool's size. */
  readonly #sizeShares: (LimitShare | undefined)[] = [];
  readonly #key: string;
  #config: PoolConfig;
  readonly #isTemplate: boolean;
  #access: Access | undefined;
  /** When a server last confirmed `#access`, or was too full to check it. */
  #accessCheckedAt = Number.NEGATIVE_INFINITY;
  /** The next client must log in to a server itself, because roles may have changed. */
  #mustReauthenticate = false;
  /** The connection of the last successful access check. */
  #checked: ServerConnection | undefined;
  /** The role metadata that the login cache depends on. */
  #loginInfo: LoginInfo | undefined;
  /** Clients authenticating directly with a server. They may never send a password. */
  readonly #directLogins = new LoginLimiter(() => this.#limits.baseSize);
  /** Authenticated clients running a login trigger. */
  readonly #triggerLogins = new LoginLimiter(() => this.#limits.baseSize);
  readonly #loginCache = new LoginCache<LoginResult>();
  /** By node id. */
  readonly #accessChecks: CheckBatcher<Verdict>[] = [];
  /** How often logins have acquired a pooled connection. */
  #loginAcquireCount = 0;
  clientCount = 0;

  constructor(options: {
    readonly user: string;
    readonly database: string;
    readonly pool: PoolSettings;
    readonly startup: SharedStartup;
    readonly deps: UserPoolsDeps;
  }) {
    this.name = options.pool.name;
    this.settings = options.pool;
    this.user = options.user;
    this.database = options.database;
    const { user, pool, startup, deps } = options;
    this.#opener = new ConnectionOpener(deps, { user, pool, startup: startup.packet }, this);
    this.#deps = options.deps;
    this.#key = startup.key;
    this.#config = new PoolConfig(deps.engine, pool);
    this.#isTemplate = this.database === "template1";
    this.state = deps.states.create(this.database, {
      engine: deps.engine,
      user,
      isolation: deps.engine.meters.isolationOf({ database: this.name, user }),
      withConnection: (node, settings, work) =>
        deps.withBackgroundConnection(this, node, settings, work),
    });
    this.blockDefaults = new BlockDefaultsCache(deps.engine.steadyClock, (...args) =>
      deps.withBackgroundConnection(this, ...args),
    );
  }

  get role(): Role {
    return this.#opener.role;
  }

  get engine(): PoolingEngine {
    return this.#deps.engine;
  }

  /** Cached per configuration, since every transaction reads it. The tick applies a reload to idle pools. */
  get #currentConfig(): PoolConfig {
    const { engine } = this.#deps;
    if (this.#config.source === engine.config) return this.#config;
    this.#config = new PoolConfig(engine, this.#config.settings);
    for (const [node, pool] of this.#pools.entries())
      if (pool !== undefined) this.#setLimits(node as NodeId, pool);
    return this.#config;
  }

  #setLimits(node: NodeId, pool: ServerPool): void {
    const specs = this.#currentConfig.specsOn(node, this.#key);
    this.#sizeShares[node] = this.#deps.caps.set(pool, specs);
  }

  get totalSize(): number {
    return this.#currentConfig.limits.totalSize;
  }

  get #limits(): PoolLimits {
    const { limits } = this.#currentConfig;
    return this.#isTemplate ? templateLimits(limits, this.clientCount) : limits;
  }

  pool(node: NodeId): ServerPool {
    let pool = this.#pools[node];
    if (pool === undefined) {
      const deps = this.#deps;
      const { meters, server } = deps.engine;
      const id = { server: server?.key, node, database: this.name, user: this.user };
      const countWait = meters.waitCounterOf(id);
      pool = new ServerPool({
        onWaitEnded: (ms, failure) => {
          meters.waits.add(ms / 1000);
          countWait(ms, failure);
        },
        limits: () => {
          const limits = this.#limits;
          return this.#sizeShares[node]?.apply(limits) ?? limits;
        },
        clock: () => deps.engine.steadyClock(),
        capsOf: (pool) => deps.caps.of(pool),
        isServing: () => deps.isServing(node),
        keepsMin: () => this.clientCount > 0 && !deps.engine.process.isClosing,
        isStandby: () =>
          this.settings.target !== "standby" && node !== primaryOrMain(deps.engine.state),
        open: () => this.#open(node),
        check: ({ backend }) => checkIdle(backend, deps.engine.config, deps.log),
        watch: (server) => this.#watch(node, server),
        cancel: ({ backend }) => deps.cancel(backend),
        lockChecks: lockChecksOf({
          node,
          catalog: deps.engine.relcache.catalogOf(this.database),
          log: deps.log,
          withConnection: (work) => this.runCheck(node, work),
          countEviction: () => meters.ofPool(id).evictions++,
          poolName: `user "${this.user}", database "${this.name}"`,
        }),
      });
      this.#pools[node] = pool;
      this.#setLimits(node, pool);
    }
    return pool;
  }

  /** By node id; undefined before the first use. */
  get pools(): readonly (ServerPool | undefined)[] {
    return this.#pools;
  }

  /** Of the last login. See `LoginInfo`. */
  get fingerprint(): string | undefined {
    return this.#loginInfo?.fingerprint;
  }

  get hasLoggedIn(): boolean {
    return this.#access !== undefined;
  }

  get isEmpty(): boolean {
    return this.clientCount === 0 && this.#pools.every((pool) => pool?.isEmpty !== false);
  }

  // ---------------------------------------------------------------- connections

  async #open(node: NodeId): Promise<ServerConnection> {
    const access = this.#access;
    if (access === undefined) throw new BackendUnavailable("no client has logged in yet");
    const open = () => this.#opener.withSecret(node, access.secret);
    // A spare connection is not worth another pool's.
    const isAwaited = this.pool(node).waiters.count > 0;
    const server = await (isAwaited ? this.#openOrEvict(node, open) : open());
    // The next login may be checked on an older connection, after the change was reverted.
    if (node === this.#loginInfo?.node && !isSameAccess(server.loginInfo, this.#loginInfo))
      this.invalidateAccess();
    await undoTrigger(server);
    return server;
  }

  #openOrEvict(
    node: NodeId,
    open: () => Promise<ServerConnection>,
    isAuthenticated = () => true,
  ): Promise<ServerConnection> {
    const options = { hasPriority: true, isBackground: true };
    return openOrEvict(open, {
      own: { pool: this.pool(node), pools: this },
      all: () => this.#deps.poolsOn(node),
      acquire: ({ pools }) =>
        pools
          .lease(node, noSettings, AbortSignal.timeout(ACQUIRE_TIMEOUT_MS), options)
          .catch(() => undefined),
      isAuthenticated,
    });
  }

  #watch(node: NodeId, server: ServerConnection): void {
    server.onIdleLost ??= this.#idleLostHandler(node, server);
    server.backend.watchIdle(server.onIdleLost);
  }

  #idleLostHandler(node: NodeId, server: ServerConnection): () => void {
    return () => {
      this.pool(node).closer.drop(server);
      const why = "an idle connection was closed by the server";
      this.#deps.engine.control.lost(node, "shutdown", why);
    };
  }

  /** Acquires a connection for a short internal query, queueing with the clients. */
  async lease(
    node: NodeId,
    settings: SessionSettings,
    signal: AbortSignal,
    options: AcquireOptions = {},
  ): Promise<ServerConnection> {
    for (;;) {
      const server = await this.#acquire(node, { settings, ...options }, signal);
      if (!server.needsCheck || (await this.pool(node).closer.check(server))) return server;
    }
  }

  #acquire(
    node: NodeId,
    request: Pick<Borrower, "settings"> & AcquireOptions,
    signal: AbortSignal,
  ): Promise<ServerConnection> {
    const pool = this.pool(node);
    return new Promise((resolve, reject) => {
      const onAbort = () => {
        pool.cancelWait(borrower);
        reject(signal.reason as Error);
      };
      const borrower: Borrower = {
        ...request,
        isInternal: true,
        onGranted: (server) => {
          signal.removeEventListener("abort", onAbort);
          if (signal.aborted) pool.release(server);
          else resolve(server);
        },
        refused: (error) => {
          signal.removeEventListener("abort", onAbort);
          reject(error);
        },
      };
      if (signal.aborted) {
        reject(signal.reason as Error);
        return;
      }
      signal.addEventListener("abort", onAbort, { once: true });
      const server = pool.tryAcquire(borrower);
      if (server === undefined) pool.wait(borrower);
      else borrower.onGranted(server);
    });
  }

  /** Runs an internal query on a pooled connection. */
  async runQuery<T>(
    node: NodeId,
    signal: AbortSignal,
    query: (backend: Backend) => Promise<T>,
    { settings, ...options }: { settings?: SessionSettings } & AcquireOptions = {},
  ): Promise<T> {
    const server = await this.lease(node, settings ?? noSettings, signal, options);
    try {
      await server.state.clearShortTimeout();
      if (settings !== undefined) await server.state.applySettings(settings);
      return await query(server.backend);
    } catch (error) {
      server.markOutdated();
      throw error;
    } finally {
      this.pool(node).release(server);
    }
  }

  /** Like a login, this opens an extra connection if the pool releases none in time. */
  async runCheck<T>(node: NodeId, check: (backend: Backend) => Promise<T>): Promise<T> {
    const timeout = AbortSignal.timeout(LOCK_CHECK_ACQUIRE_TIMEOUT_MS);
    const options = { settings: noSettings, hasPriority: true, isBackground: true };
    let hasStarted = false;
    const start = (backend: Backend) => {
      hasStarted = true;
      return check(backend);
    };
    try {
      return await this.runQuery(node, timeout, start, options);
    } catch (error) {
      if (hasStarted || !timeout.aborted) throw error;
      const use = (server: ServerConnection) =>
        check(server.backend).catch((cause: unknown) => {
          server.markOutdated();
          throw cause;
        });
      return await this.#withDedicated(this.#directLogins, node, () => this.#open(node), use);
    }
  }

  /**
   * Roles or settings may have changed, so new clients must not use the existing connections. They
   * serve current clients until the next login, since the old password may no longer work.
   */
  invalidateAccess(): void {
    this.#mustReauthenticate = true;
  }

  /** The name now refers to another role or database, which current clients must not get. */
  identityReplaced(object: ReplacedObject): void {
    this.invalidateAccess();
    this.#deps.engine.terminateClientsOf(this, new IdentityReplaced(object, this));
    this.#recycle();
  }

  clearLoginCache(): void {
    this.#loginCache.clear();
  }

  #recycle(): void {
    this.clearLoginCache();
    for (const pool of this.#pools) pool?.recycle();
  }

  // ---------------------------------------------------------------- login

  /** An earlier login that can be repeated while the server must not be contacted. */
  cachedLogin(settings: SessionSettings): { access: Access; login: LoginResult } | undefined {
    const access = this.#access;
    if (access === undefined || this.#mustReauthenticate || this.#hasLoginTrigger) return undefined;
    const login = this.#loginCache.get(settings);
    return login && { access, login };
  }

  /** Whether a cached check covers this login, so it needs no connection. */
  #isCachedAsCurrent(node: NodeId): boolean {
    const server = this.#checked;
    if (server?.backend.node !== node || server.isOutdated || server.backend.closed) return false;
    const { accessValidator } = this.#deps.engine;
    return accessValidator.isCachedAsCurrent({ identity: this, loginInfo: server.loginInfo });
  }

  /** Logs a client in with its startup settings. Rejects with the error to send to it. */
  async admit(
    authenticator: Authenticator,
    settings: SessionSettings,
    node: NodeId,
    signal: AbortSignal,
  ): Promise<LoginResult> {
    const attempt = { authenticator, settings, node, signal, startedAt: performance.now() };
    for (;;) {
      if (authenticator.hasOtherPasswordSource(this.#access?.secret)) this.invalidateAccess();
      const before = this.#reusableAccess;
      const verdict = before && (await this.#checkAccess(settings, node));
      signal.throwIfAborted();
      if (verdict === "changed") {
        if (before === this.#access) this.invalidateAccess();
        continue;
      }
      // The check may have run on a connection that was opened with a newer password.
      const access = this.#reusableAccess;
      if (access === undefined || verdict === "unchecked") {
        if (this.#directLogins.isFull) {
          await this.#directLogins.untilOneEnds(signal);
          continue; // a pooled connection may exist by now
        }
        try {
          return await this.#loginDirectly(attempt);
        } catch (error) {
          if (!isTooManyConnections(error) || !this.#mayShare(node)) throw error;
          this.#accessCheckedAt = this.engine.steadyClock();
          continue;
        }
      }
      if (this.engine.steadyClock() >= access.expiresAt || !(await authenticator.reuse(access))) {
        if (!this.#directLogins.isFull)
          return await this.#loginDirectly({ ...attempt, needsServerLogin: true });
        await this.#directLogins.untilOneEnds(signal);
        continue;
      }
      signal.throwIfAborted();
      if (this.#hasLoginTrigger) return await this.#runTrigger(attempt, access);
      return await this.#loginCache.getOrLoad(settings, () => this.#resultFromPool(settings, node));
    }
  }

  get #reusableAccess(): Access | undefined {
    return this.#mustReauthenticate ? undefined : this.#access;
  }

  /** Whether a login to a busy pool may skip its check, which would exceed the limits. */
  get #isRecentlyChecked(): boolean {
    const { engine } = this;
    if (!limitsAllModes(engine.config) || this.#mustReauthenticate) return false;
    return engine.steadyClock() - this.#accessCheckedAt < ACCESS_TTL_MS;
  }

  /** Undefined if the pool releases no connection in time. */
  async #acquireForLogin(
    node: NodeId,
    settings: SessionSettings,
  ): Promise<ServerConnection | undefined> {
    for (;;) {
      const countBefore = this.#loginAcquireCount;
      const isHeld =
        this.#config.settings.mode === "session" && this.pool(node).capacity.isExhausted;
      // Logins share the result, so one client's disconnect does not abort the wait.
      const timeout = AbortSignal.timeout(isHeld ? SESSION_ACQUIRE_TIMEOUT_MS : ACQUIRE_TIMEOUT_MS);
      try {
        const server = await this.lease(node, settings, timeout, { hasPriority: true });
        this.#loginAcquireCount++;
        return server;
      } catch (error) {
        if (!timeout.aborted && !(error instanceof QueryWaitTimeout)) throw error;
        // The wait continues while earlier logins make progress.
        if (this.#loginAcquireCount === countBefore) return undefined;
      }
    }
  }

  /**
   * Admits a client that a reload has moved here. Its secret opens connections until the next
   * login, which this server must verify.
   */
  admitMoved(from: UserPools): void {
    this.clientCount++;
    if (this.#access !== undefined) return;
    this.#access = from.#access;
    // An entry's password must reach only that entry's server.
    if (this.#access !== undefined && from.settings.password !== this.settings.password)
      this.#access = {
        ...this.#access,
        secret: configuredSecret(this.settings, this.engine.auth.login),
      };
    this.#mustReauthenticate = true;
  }

  get #hasLoginTrigger(): boolean {
    return this.#loginInfo?.hasLoginTrigger === true;
  }

  /** Opens a connection for an authenticated client, to fire the login trigger. */
  async #runTrigger(attempt: Attempt, { secret }: Access): Promise<LoginResult> {
    const { settings, node, signal } = attempt;
    while (this.#triggerLogins.isFull) await this.#triggerLogins.untilOneEnds(signal);
    const connect = () => this.#openOrEvict(node, () => this.#opener.withSecret(node, secret));
    const open = () => this.#openDedicated(attempt, connect);
    return await this.#withDedicated(this.#triggerLogins, node, open, (server) =>
      this.#resultWithTrigger(settings, server),
    );
  }

  /** Checks that PostgreSQL would still accept this user with the same settings. */
  #checkAccess(wanted: SessionSettings, node: NodeId): Verdict | Promise<Verdict> {
    if (this.#isCachedAsCurrent(node)) return "same";
    // The client needs a dedicated connection anyway, and opening one here would fire the trigger
    // twice.
    const mayLoginDirectly = this.#hasLoginTrigger && !this.#directLogins.isFull;
    if (mayLoginDirectly && this.pool(node).connections.idleCount === 0) return "unchecked";
    this.#accessChecks[node] ??= new CheckBatcher();
    return this.#accessChecks[node].join(async (closeBatch) => {
      try {
        const server = await this.#acquireForLogin(node, wanted);
        closeBatch();
        if (server === undefined) return await this.#checkOnDedicated(wanted, node);
        return await this.#checkOn(server).finally(() => this.pool(node).release(server));
      } catch (error) {
        if (isDenied(error)) return "changed";
        throw error;
      }
    });
  }

  /** A full pool accepts logins, so that an operator can investigate. */
  async #checkOnDedicated(wanted: SessionSettings, node: NodeId): Promise<Verdict> {
    if (this.#isRecentlyChecked) return "same";
    // The client's own connection both checks access and validates its settings.
    if (this.#loginCache.get(wanted) === undefined) return "unchecked";
    // A cleartext password may be a token that has expired.
    const hasLastingSecret = this.#access?.expiresAt === Infinity;
    if (!hasLastingSecret || !this.#mayShare(node) || this.#directLogins.isFull) return "unchecked";
    const check = (server: ServerConnection) => this.#checkOn(server);
    const open = () => this.#open(node);
    // After an error, each client's own login determines what it is told.
    return await this.#withDedicated(this.#directLogins, node, open, check).catch(
      () => "unchecked",
    );
  }

  async #checkOn(server: ServerConnection): Promise<Verdict> {
    const { loginInfo, backend } = server;
    try {
      const runQuery = await server.state.beginAccessCheck();
      const backends = byNode(backend);
      const { accessValidator } = this.#deps.engine;
      if (!(await accessValidator.isCurrent({ identity: this, backends, loginInfo, runQuery })))
        return "changed";
      const isSameAuth = !this.#mustReauthenticate && backend.demand === this.#access?.authMethod;
      if (!isSameAuth || this.#recordRole(server) === "changed") return "changed";
      this.#checked = server;
      return "same";
    } catch {
      server.markOutdated();
      return "changed";
    }
  }

  /**
   * Compares with the last login, since `AccessValidator` cannot see changes from before a
   * connection was opened.
   */
  #recordRole({ loginInfo }: ServerConnection): "same" | "changed" {
    const before = this.#loginInfo;
    this.#accessCheckedAt = this.engine.steadyClock();
    this.#loginInfo = loginInfo;
    if (loginInfo?.fingerprint !== before?.fingerprint) this.clearLoginCache();
    return isSameAccess(loginInfo, before) ? "same" : "changed";
  }

  /** Opens a connection with the client's password. Concurrency is limited. */
  async #loginDirectly(attempt: Attempt): Promise<LoginResult> {
    const { authenticator, settings, node, signal } = attempt;
    const secretFor = authenticator.secretFor.bind(authenticator);
    const connect = () =>
      this.#openOrEvict(
        node,
        () => this.#opener.open(node, secretFor, signal),
        () => authenticator.isVerified,
      );
    const open = () => this.#openDedicated(attempt, connect);
    return await this.#withDedicated(this.#directLogins, node, open, async (server) => {
      const { demand } = server.backend;
      authenticator.finish([demand]);
      const hasTrigger = server.loginInfo?.hasLoginTrigger === true;
      // A login whose settings are refused must fail before it recycles the pool.
      if (this.#mustReauthenticate && !hasTrigger)
        await this.state.applyStartup(server.state, settings);
      const secret = await authenticator.usedSecret(demand);
      const mayBeToken = demand === "password" && secret?.kind !== "external";
      const expiresAt = mayBeToken ? this.engine.steadyClock() + UNVERIFIABLE_TTL_MS : Infinity;
      if (this.#access === undefined) this.state.onFirstLogin();
      this.#access = { authMethod: demand, secret, expiresAt };
      if (this.#recordRole(server) === "changed" || this.#mustReauthenticate) this.#recycle();
      this.#mustReauthenticate = false;
      if (hasTrigger) return await this.#resultWithTrigger(settings, server);
      return await this.#loginCache.getOrLoad(settings, () => this.#buildResult(settings, server));
    });
  }

  async #openDedicated(
    { authenticator, node, signal, startedAt, needsServerLogin }: Attempt,
    open: () => Promise<ServerConnection>,
  ): Promise<ServerConnection> {
    const pool = this.pool(node);
    const canShare = () => !needsServerLogin && this.#mayShare(node);
    const lease = (timeout: AbortSignal) => {
      // Waiting helps only if this pool or its other logins have connections.
      const hasOthers =
        pool.connections.size > 0 || this.#directLogins.count + this.#triggerLogins.count > 1;
      if (!hasOthers || canShare()) return undefined;
      return this.lease(node, noSettings, AbortSignal.any([signal, timeout]));
    };
    return await openOrReplace(open, {
      pool,
      startedAt,
      lease,
      shouldRetry: () => !signal.aborted && !canShare(),
    }).catch((error: unknown) => {
      throw authenticator.clientErrorFor(error);
    });
  }

  /** Uses a connection outside the pool, then adds it to the pool if it fits. */
  #withDedicated<T>(
    logins: LoginLimiter,
    node: NodeId,
    open: () => Promise<ServerConnection>,
    use: (server: ServerConnection) => Promise<T>,
  ): Promise<T> {
    return logins.run(async () => {
      const pool = this.pool(node);
      const { engine, loginCapacity } = this.#deps;
      const release = limitsAllModes(engine.config) ? await loginCapacity.acquire(pool) : undefined;
      const server = await open().catch((error: unknown) => {
        release?.();
        throw error;
      });
      try {
        return await use(server);
      } catch (error) {
        // The trigger's session state may remain.
        if (server.loginInfo?.hasLoginTrigger === true) server.markOutdated();
        throw error;
      } finally {
        release?.();
        if (pool.connections.has(server)) pool.release(server);
        else if (this.#access !== undefined && pool.capacity.hasRoom && !server.isOutdated)
          pool.growth.add(server);
        else server.backend.close();
      }
    });
  }

  async #resultFromPool(
    settings: SessionSettings,
    node: NodeId,
    mustWait = false,
  ): Promise<LoginResult> {
    const server = mustWait
      ? await this.lease(node, settings, new AbortController().signal, { hasPriority: true })
      : await this.#acquireForLogin(node, settings);
    if (server === undefined) return await this.#resultFromDedicated(settings, node);
    try {
      return await this.#buildResult(settings, server);
    } catch (error) {
      if (!(error instanceof BackendRefused)) server.markOutdated();
      throw error;
    } finally {
      this.pool(node).release(server);
    }
  }

  /** Fallback when no pooled connection becomes free. */
  async #resultFromDedicated(settings: SessionSettings, node: NodeId): Promise<LoginResult> {
    if (this.#directLogins.isFull) return await this.#resultFromPool(settings, node);
    try {
      return await this.#withDedicated(
        this.#directLogins,
        node,
        () => this.#open(node),
        (server) => this.#buildResult(settings, server),
      );
    } catch (error) {
      if (
        !isTooManyConnections(error) ||
        !this.pool(node).connections.hasOpen ||
        this.#hasLoginTrigger
      )
        throw error;
      return await this.#resultFromPool(settings, node, limitsAllModes(this.engine.config));
    }
  }

  /** Whether pooled connections can serve a login when the server is full. */
  #mayShare(node: NodeId): boolean {
    const isAuthenticated = this.#access !== undefined && !this.#mustReauthenticate;
    return isAuthenticated && this.pool(node).connections.hasOpen && !this.#hasLoginTrigger;
  }

  async #resultWithTrigger(
    settings: SessionSettings,
    server: ServerConnection,
  ): Promise<LoginResult> {
    return await this.#buildResult(
      await this.state.takeTriggerSettings(server.state, settings),
      server,
    );
  }

  async #buildResult(settings: SessionSettings, server: ServerConnection): Promise<LoginResult> {
    const startup = await this.state.loadStartupState(server.state, settings);
    const { secretKey, negotiated, demand, processId } = server.backend;
    const parameters = new Map(startup.reported.frames);
    const loginResponse = { processId, secretKey, parameters, negotiated, notices: [] };
    const isSerializable = server.loginInfo?.isSerializable === true;
    return { ...startup, loginResponse, demand, isSerializable };
  }
}
