/**
 * One data plane: clients, slots, pools, routing rules and caches. It has no global state, so
 * several can coexist. It receives each `ClusterState` from the control plane and reports
 * connection failures to it.
 */

import { setImmediate } from "node:timers/promises";
import { isDeepStrictEqual } from "node:util";
import type { AdminResponse } from "../../core/admin/response.ts";
import type { PgpoolError } from "../../core/base/errors.ts";
import type { Clock, Log, Random } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { isLive, primaryOrMain, replicates } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { stalePrimaries } from "../../core/cluster/primary_change.ts";
import { isFailoverExternal } from "../../core/config/external_failover.ts";
import { consistencyOf } from "../../core/config/read_consistency.ts";
import type { Config } from "../../core/config/schema.ts";
import { type Limits, limitsOf, type WorkerShare } from "../../core/config/workers.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { Backend, BackendAddress, BackendDeps } from "../backend/backend.ts";
import { type CancelKey, CancelKeys, type Cancellable } from "../backend/cancel_keys.ts";
import { Draining } from "../backend/draining.ts";
import { Endpoints } from "../backend/endpoints.ts";
import type { EngineControl } from "../backend/engine_control.ts";
import { ServerProbes } from "../backend/server_probes.ts";
import type { VersionedDependency } from "../cache/cached_database.ts";
import { QueryCache } from "../cache/query_cache.ts";
import { RecentWrites } from "../cache/recent_writes.ts";
import { RelationCache } from "../cache/relcache.ts";
import type { SharedResults } from "../cache/shared_results.ts";
import { UntrackedWrites } from "../cache/untracked_writes.ts";
import type { Client } from "../frontend/client.ts";
import type { LoginEngine } from "../frontend/client_login.ts";
import type { ConsoleHandler } from "../frontend/console.ts";
import { LoginDelays } from "../frontend/login_delays.ts";
import type { OtherEngines } from "../frontend/other_engines.ts";
import { startWriteTracking } from "../frontend/session_start.ts";
import type { StatementParser } from "../parser/parser.ts";
import { AccessValidator } from "../pool/access_validator.ts";
import { Gate } from "../pool/gate.ts";
import { type BackendSet, isComplete, Pool } from "../pool/pool.ts";
import { type SlotRecord, Slots } from "../pool/slots.ts";
import { SlowStandbys } from "../pool/slow_standbys.ts";
import { needsRebalancing } from "../routing/balance.ts";
import { type RoutingRules, routingRules } from "../routing/rules.ts";
import { SharedFastPathCache } from "../session/forwarding/fast_path/fast_path_cache.ts";
import { SnapshotGate } from "../session/handler/snapshots.ts";
import { SharedRouteCaches } from "../session/routing/route_cache.ts";
import { Counters } from "../stats/counters.ts";
import { Meters } from "../stats/meter.ts";
import { SharedPools } from "../transaction_pool/shared_pools.ts";
import type { UserPools } from "../transaction_pool/user_pools.ts";
import type { Conn } from "../transport/conn.ts";
import { randomBytes } from "../util/random_bytes.ts";
import { Clients } from "./clients.ts";
import { CompiledCode } from "./compiled_code.ts";
import { DeadlockSearch } from "./deadlock_search.ts";

/** Handles SHOW pool_* and PGPOOL commands. */
export type AdminHandler = (client: Client, analysis: StatementAnalysis) => AdminResponse;

export type EngineOptions = {
  readonly config: Config;
  readonly state: ClusterState;
  readonly parser: StatementParser;
  readonly login: LoginDeps;
  readonly backendDeps: BackendDeps;
  readonly control: EngineControl;
  readonly answer: AdminHandler;
  readonly log: Log;
  /** See `engineClock`. */
  readonly clock: Clock;
  /** The wall clock. Defaults to `clock`. */
  readonly timeOfDay?: Clock;
  /** Monotonic fractional milliseconds since process start. */
  readonly steadyClock: Clock;
  readonly random: Random;
  readonly pid: number;
  readonly console?: ConsoleHandler;
  /** Forwards a cancel request to another process. Resolves to whether the key was found. */
  readonly cancelElsewhere?: (key: CancelKey) => Promise<boolean>;
  /** Whether another process of this pgpool may still serve clients. */
  readonly hasClientsElsewhere?: () => boolean;
  /** A client ran DDL in a database (undefined: all). */
  readonly onDdl?: (database: string | undefined) => void;
  /** A statement invalidates pooled connections in other processes. */
  readonly onPoolEffects?: (analysis: PoolEffects) => void;
  /** Set when there are several engines. */
  readonly among?: {
    readonly part: WorkerShare;
    readonly others: OtherEngines;
    /** The initial slots, which may later move to other engines. */
    readonly slots: readonly SlotRecord[];
    /** Net max_client_conn slots borrowed from other engines; may be negative. */
    readonly sharedPlaces: number;
  };
  /** Returns the statement for the log, without passwords. */
  readonly redact: (sql: string) => string;
  /** Query cache storage shared between pgpools. Defaults to local storage. */
  readonly sharedResults?: (onChanged: (dependency: VersionedDependency) => void) => SharedResults;
};

const tickMs = 1000;
/**
 * A longer session may have reloaded its role after ALTER ROLE, hiding the change from
 * `AccessValidator`. Its connections are not reused; reconnecting is comparatively cheap.
 */
const LONG_SESSION_MS = 60_000;

export class Engine implements LoginEngine {
  config: Config;
  /** This engine's share of the limits. */
  limits: Limits;
  readonly #part: WorkerShare | undefined;
  readonly others: OtherEngines | undefined;
  rules: RoutingRules;
  login: LoginDeps;
  backendDeps: BackendDeps;
  readonly parser: StatementParser;
  readonly relcache: RelationCache;
  /** Undefined unless enable_shared_relcache is on. */
  readonly sharedRoutes: SharedRouteCaches | undefined;
  readonly commonRequests = new SharedFastPathCache();
  readonly writes: RecentWrites;
  readonly readConsistency: Config["read_consistency"];
  /** Records changes and reads for the query cache and read_consistency; undefined without both. */
  readonly changes: QueryCache | undefined;
  readonly untrackedWrites: UntrackedWrites | undefined;
  readonly control: EngineControl;
  readonly log: Log;
  readonly clock: Clock;
  readonly timeOfDay: Clock;
  /** How far `timeOfDay` is ahead of `clock`. It is rounded to seconds, so that SHOW prints the same times again. */
  clockStepMs = 0;
  readonly steadyClock: Clock;
  readonly accessValidator: AccessValidator;
  readonly loginDelays = new LoginDelays(this);
  readonly random: Random;
  readonly pid: number;
  readonly startedAt: number;
  readonly pool: Pool;
  readonly slots: Slots;
  readonly sharedPools: SharedPools;
  readonly counters = new Counters();
  readonly meters: Meters;
  readonly gate = new Gate();
  readonly clients: Clients;
  readonly draining: Draining;
  /** Undefined if there is no console. */
  readonly console: ConsoleHandler | undefined;
  readonly snapshots = new SnapshotGate();
  readonly replicaChunks = { value: 0 };
  readonly endpoints: Endpoints = new Endpoints(this);
  readonly servers = new ServerProbes(this);
  readonly loggedQueryFailures = new Set<string>();
  readonly slowStandbys = new SlowStandbys(
    // Detached nodes are probed by the control plane.
    async (node) => !isLiveIn(this.#state, node) || (await this.servers.acceptsConnections(node)),
    (node, isSlow) => this.#logSlowStandby(node, isSlow),
  );
  /** `clock()` at the last tick; cheap enough to read per chunk. */
  coarseNow: number;
  readonly answer: AdminHandler;
  /** Returns the statement for the log, without passwords. */
  readonly redact: (sql: string) => string;
  readonly #cancelElsewhere: EngineOptions["cancelElsewhere"];
  readonly #onPoolEffects: EngineOptions["onPoolEffects"];
  readonly #hasClientsElsewhere: () => boolean;
  readonly cancelKeys = new CancelKeys<Cancellable>(randomBytes);
  #state: ClusterState;
  isClosing = false;
  readonly #compiledCode = new CompiledCode();
  readonly #deadlocks = new DeadlockSearch(this);
  #ticker: ReturnType<typeof setInterval> | undefined;

  constructor(options: EngineOptions) {
    const { config, clock } = options;
    this.config = config;
    this.#part = options.among?.part;
    this.others = options.among?.others;
    this.clients = new Clients(this, options.among?.sharedPlaces ?? 0);
    this.limits = this.#part === undefined ? config : limitsOf(config, this.#part);
    this.rules = routingRules(config);
    this.login = options.login;
    this.backendDeps = options.backendDeps;
    this.parser = options.parser;
    this.relcache = new RelationCache({
      sizeMax: config.relcache_size,
      expireMs: config.relcache_expire * 1000,
      shared: config.enable_shared_relcache,
      clock,
      onDdl: (database) => {
        this.#invalidateImplicitCode(database);
        options.onDdl?.(database);
      },
    });
    this.sharedRoutes = config.enable_shared_relcache ? new SharedRouteCaches() : undefined;
    this.writes = new RecentWrites({
      clock,
      sizeMax: config.track_table_mutation_table_size,
      params: config,
    });
    this.readConsistency = consistencyOf(config);
    this.changes =
      config.memory_cache_enabled || this.readConsistency !== "eventual"
        ? new QueryCache({
            params: { ...config, read_consistency: this.readConsistency },
            clock: options.steadyClock,
            ...(options.sharedResults && { shared: options.sharedResults }),
          })
        : undefined;
    this.untrackedWrites = this.changes && new UntrackedWrites(this.changes);
    this.control = options.control;
    this.log = options.log;
    this.clock = clock;
    this.timeOfDay = options.timeOfDay ?? clock;
    this.steadyClock = options.steadyClock;
    this.accessValidator = new AccessValidator(options.steadyClock);
    this.meters = new Meters(options.steadyClock);
    this.random = options.random;
    this.pid = options.pid;
    this.answer = options.answer;
    this.console = options.console;
    this.redact = options.redact;
    this.#cancelElsewhere = options.cancelElsewhere;
    this.#onPoolEffects = options.onPoolEffects;
    this.#hasClientsElsewhere = options.hasClientsElsewhere ?? (() => false);
    this.#state = options.state;
    this.draining = new Draining(this, options.state);
    this.startedAt = clock();
    this.coarseNow = this.startedAt;
    const count = config.num_init_children;
    this.pool = new Pool({ slotCount: count, setsPerSlot: config.max_pool });
    this.slots = new Slots({
      count,
      firstPid: options.pid + 1,
      now: this.coarseNow,
      given: options.among?.slots,
      onWait: () => this.others?.loadChanged(),
    });
    this.sharedPools = new SharedPools(this, this.log);
    this.#ticker = setInterval(() => this.#tick(), tickMs);
  }

  get state(): ClusterState {
    return this.#state;
  }

  get hasExternalFailover(): boolean {
    return isFailoverExternal(this.config);
  }

  get clientCount(): number {
    return this.clients.count;
  }

  /** Called on becoming leader: recent writes through other pgpools are unknown. */
  startCold(): void {
    this.writes.startCold();
    this.changes?.onExternalWrites();
    const { track_table_mutation_cold_start_duration: duration } = this.config;
    if (!this.rules.tracksWrites || duration === 0) return;
    this.log.write("LOG", `track_table_mutation: global cold start for ${duration} ms`);
  }

  addressOf(node: NodeId): BackendAddress {
    const backend = this.config.backends[node];
    return {
      id: node,
      hostname: backend?.hostname ?? "",
      port: backend?.port ?? 0,
      connectTimeoutMs: backend?.connect_timeout ?? 10_000,
    };
  }

  accept(conn: Conn): void {
    this.clients.accept(conn, this.isClosing);
  }

  // ---------------------------------------------------------------- backends

  /** Whether a client may use these connections now. */
  isUsable({ backends, loginInfo, isRetired }: BackendSet): boolean {
    if (isRetired) return false;
    // Only that server is checked before reuse, so another server's parameters may be stale.
    if (loginInfo !== undefined && loginInfo.node !== primaryOrMain(this.#state)) return false;
    return isComplete(backends, this.#state, (node) => this.slowStandbys.isSlow(node));
  }

  release(set: BackendSet): void {
    const now = this.clock();
    const isLong = now - set.acquiredAt >= LONG_SESSION_MS;
    const isOutdated =
      set.isOutdated || isLong || set.loginInfo === undefined || set.hasUserChanged;
    if (this.isClosing || isOutdated || !this.isUsable(set) || !this.pool.release(set, now)) {
      this.discard(set);
      return;
    }
    const lost = ({ node }: Backend) => {
      this.discard(set);
      this.control.lost(node, "shutdown", "an idle connection was closed by the server");
    };
    for (const backend of set.backends) backend?.watchIdle(lost);
  }

  serverReplaced(node: NodeId): void {
    const { hostname, port } = this.addressOf(node);
    this.log.write(
      "LOG",
      `a server of DB node ${node} (${hostname}:${port}) was replaced or restarted`,
      {
        detail: "Remaining connections to the previous server are closed.",
      },
    );
    if (node === primaryOrMain(this.#state)) {
      // The new server may lack the last commits, or have other OIDs.
      this.changes?.clear("failover");
      this.onExternalDdl(undefined);
      this.sharedPools.clearLoginCache();
    }
    this.closeRetired();
  }

  closeRetired(): void {
    for (const set of this.pool.removeIdle((each) => each.isRetired)) set.close();
    for (const { pool } of this.sharedPools.all()) pool.closeRetired();
    this.clients.each((client) => client.closeRetired());
  }

  /**
   * Invalidates pooled connections in all workers, for statements such as DROP DATABASE or ALTER
   * ROLE.
   */
  broadcastInvalidation(analysis: PoolEffects): void {
    this.#onPoolEffects?.(analysis);
    this.invalidatePools(analysis);
  }

  /** Applies such an invalidation locally. It may come from another engine. */
  invalidatePools({ vacates, altersRoles }: PoolEffects): void {
    for (const database of vacates)
      for (const name of this.#poolNamesOf(database)) this.expireConnections(name);
    if (!altersRoles) return;
    this.accessValidator.invalidate();
    this.sharedPools.invalidateAccess();
    this.login.serverPasswords?.invalidate();
  }

  /** The names under which clients use a server's database. */
  #poolNamesOf(database: string): ReadonlySet<string> {
    const names = new Set<string>();
    for (const { identity } of this.#sets())
      if (identity.database === database) names.add(identity.pool.name);
    for (const { pools } of this.sharedPools.all())
      if (pools.database === database) names.add(pools.name);
    return names;
  }

  /** Another engine ran DDL in a database (undefined: all). */
  onExternalDdl(database: string | undefined): void {
    this.relcache.invalidate(database);
    this.#invalidateImplicitCode(database);
  }

  /** A trigger that one user creates also runs for the others. */
  #invalidateImplicitCode(database: string | undefined): void {
    for (const { pools } of this.sharedPools.all()) {
      if (database === undefined || pools.database === database) pools.implicitCode.invalidate();
    }
  }

  /** Closes idle connections to a database (undefined: all) now, and active ones on release. */
  expireConnections(database: string | undefined): void {
    this.closeIdle(database);
    for (const { set } of this.clients.loggingIn)
      if (set && isForDatabase(set, database)) set.isOutdated = true;
    for (const { set, leases } of this.clients.inSession) {
      if (leases === undefined && isForDatabase(set, database)) set.isOutdated = true;
    }
  }

  closeIdle(database: string | undefined): void {
    this.sharedPools.recycle(database);
    this.#closeSets(database);
  }

  #closeSets(database: string | undefined): void {
    for (const set of this.pool.removeIdle((each) => isForDatabase(each, database))) set.close();
  }

  resume(database: string | undefined): boolean {
    const isResumed = this.gate.resume(database);
    this.clients.each((client) => client.pausedMessages?.resume());
    return isResumed;
  }

  discard(set: BackendSet): void {
    this.pool.remove(set);
    set.close();
  }

  /**
   * The node on which this pid serves a pgpool connection. If pids collide across hosts the primary
   * wins, since clients see its pids.
   */
  nodeOfPid(pid: number): NodeId | undefined {
    const preferred = primaryOrMain(this.#state);
    let found: NodeId | undefined;
    for (const { node, pid: processId } of this.serverProcesses()) {
      if (processId !== pid) continue;
      if (node === preferred) return preferred;
      found ??= node;
    }
    return found ?? this.others?.nodeOfPid(pid);
  }

  /** The server processes of pgpool's connections. */
  *serverProcesses(): Generator<{ readonly node: NodeId; readonly pid: number }> {
    yield* this.sharedPools.processes();
    for (const { backends } of this.#sets()) {
      for (const backend of backends) {
        if (backend === undefined || backend.closed) continue;
        yield { node: backend.node, pid: backend.processId };
      }
    }
  }

  *#sets(): Generator<BackendSet> {
    for (const { set } of this.clients.loggingIn) if (set !== undefined) yield set;
    for (const { set } of this.clients.inSession) yield set;
    yield* this.pool.idle();
  }

  // ---------------------------------------------------------------- cancel requests

  async cancel(key: CancelKey, log = this.log): Promise<boolean> {
    const client = this.cancelKeys.holderOf(key);
    await client?.cancel(log);
    if (client !== undefined || (await this.#cancelElsewhere?.(key)) === true) return true;
    const { processId, secretKey } = key;
    log.write("LOG", `invalid cancel key: pid:${processId} keylen:${secretKey.length}`);
    return false;
  }

  // ---------------------------------------------------------------- cluster changes

  publish(published: ClusterState): void {
    const before = this.#state;
    const publishedBefore = this.draining.published;
    const state = this.draining.viewOf(published);
    this.#state = state;
    if (this.untrackedWrites?.tryEnd(state))
      this.clients.each((client) => startWriteTracking(client.session, client, this));
    this.writes.recordDelay(longestDelayMs(state));
    // A drained node goes down twice: for sessions when the drain starts, and when it is detached.
    const hasMoved = movesWrites(before, state) || movesWrites(publishedBefore, published);
    // A standby that has served in place of a primary replays the rest of its WAL at its promotion.
    const isPromoted = state.primary !== undefined && state.primary !== before.primary;
    // At startup nothing has been read, so results in memcached stay valid.
    const hasRead = (this.changes?.selects ?? 0) > 0;
    if (hasMoved || (isPromoted && hasRead)) this.changes?.clear("failover");
    const drained = goneNodes(before, state).filter(({ isDraining }) => isDraining);
    const deposed = stalePrimaries(publishedBefore, published, this.config.backends);
    const gone = [...drained, ...goneNodes(publishedBefore, published), ...deposed];
    const unusable = this.pool.removeIdle((set) => !this.isUsable(set));
    for (const set of unusable) set.close();
    this.sharedPools.publish(state);
    if (before.primary !== state.primary) this.sharedPools.clearLoginCache();
    for (const { id } of gone) this.slowStandbys.clear(id);
    const joined = replicates(state)
      ? state.nodes.filter((node) => isLive(node) && !isLiveIn(before, node.id))
      : [];
    this.clients.each((client) => client.clusterChanged(gone, joined));
    if (needsRebalancing(before, state))
      this.clients.each(({ leases }) => leases?.rebalance("cluster"));
    this.endpoints.clusterChanged(before);
    for (const wake of this.#stateWaiters) wake();
  }
  readonly #stateWaiters = new Set<() => void>();

  /** Resolves on the next cluster change or after `timeoutMs`. */
  async stateChanged(timeoutMs: number): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, clampDelay(timeoutMs));
    this.#stateWaiters.add(resolve);
    await promise;
    clearTimeout(timer);
    this.#stateWaiters.delete(resolve);
  }

  // ---------------------------------------------------------------- slow standbys

  #logSlowStandby(node: NodeId, isSlow: boolean): void {
    if (!isLiveIn(this.#state, node)) return;
    const { hostname, port } = this.addressOf(node);
    const text = isSlow
      ? `DB node ${node} (${hostname}:${port}) is slow to accept connections: logins skip it until it responds`
      : `DB node ${node} (${hostname}:${port}) is used for logins again`;
    this.log.write(isSlow ? "WARNING" : "LOG", text);
  }

  reconfigure(config: Config, login: LoginDeps, backendDeps: BackendDeps): void {
    const previous = this.config;
    this.config = config;
    this.limits = this.#part === undefined ? config : limitsOf(config, this.#part);
    this.rules = routingRules(config);
    this.writes.configure(config);
    this.changes?.configure({ ...config, read_consistency: this.readConsistency });
    this.login = login;
    const isTlsChanged = !isDeepStrictEqual(this.backendDeps.tls, backendDeps.tls);
    this.backendDeps = backendDeps;
    // Pooled connections may not satisfy the new TLS settings.
    if (isTlsChanged && config.backend_sslmode !== "") this.expireConnections(undefined);
    this.clients.each((client) => client.reconfigured(previous));
  }

  #tick(): void {
    this.coarseNow = this.clock();
    this.clockStepMs = Math.round((this.timeOfDay() - this.coarseNow) / 1000) * 1000;
    this.changes?.tick();
    this.meters.tick();
    this.#compiledCode.tick();
    this.others?.tick();
    this.snapshots.tick();
    this.sharedPools.tick();
    this.clients.tick(this.draining.isQuiescing);
    this.#deadlocks.tick();
    this.endpoints.tick();
    this.#ageIdleSets();
  }

  #ageIdleSets(): void {
    const { connection_life_time: lifeSeconds, server_check_delay: checkSeconds } = this.config;
    for (const set of this.pool.idle())
      set.needsCheck = checkSeconds > 0 && this.coarseNow - set.releasedAt >= checkSeconds * 1000;
    if (lifeSeconds === 0) return;
    const before = this.coarseNow - lifeSeconds * 1000;
    for (const set of this.pool.removeIdle((each) => each.releasedAt <= before)) set.close();
  }

  /** The number of active clients. All clients of another process count as one. */
  get busyCount(): number {
    return this.clients.busyCount + (this.#hasClientsElsewhere() ? 1 : 0);
  }

  // ---------------------------------------------------------------- shutdown

  /**
   * Stops pooling and resolves when the last client has disconnected. Transaction pools stay open
   * until then, since the server may no longer accept their credentials.
   */
  async untilEmpty(): Promise<void> {
    this.isClosing = true;
    this.#closeSets(undefined);
    await this.clients.untilEmpty();
    await this.sharedPools.close();
    // Sockets flush the clients' final errors in the event loop iteration between these two.
    await setImmediate();
    await setImmediate();
    clearInterval(this.#ticker);
    this.changes?.shared?.close();
    this.slowStandbys.stop();
    this.#ticker = undefined;
  }

  /** Undefined while memory_cache_enabled is off. */
  get queryCache(): QueryCache | undefined {
    return this.changes?.cachesResults ? this.changes : undefined;
  }

  terminateClientsOf(pools: UserPools, error: PgpoolError): void {
    this.clients.each((client) => client.leases?.pools === pools && client.terminate(error));
  }

  /** Terminates all clients and stops pooling. */
  terminateAll(): void {
    this.isClosing = true;
    this.closeIdle(undefined);
    this.clients.terminateAll();
  }
}

/** The maximum replication delay of live standbys that measure it by time. */
function longestDelayMs(state: ClusterState): number {
  let longest = 0;
  for (const node of state.nodes) {
    if (isLive(node) && node.delayByTime && node.delay > longest) longest = node.delay;
  }
  return longest / 1000;
}

const isLiveIn = (state: ClusterState, id: NodeId): boolean => {
  const node = state.nodes[id];
  return node !== undefined && isLive(node);
};

const goneNodes = (before: ClusterState, after: ClusterState) =>
  after.nodes.filter((node) => !isLive(node) && isLiveIn(before, node.id));

const movesWrites = (before: ClusterState, after: ClusterState): boolean =>
  primaryOrMain(before) !== primaryOrMain(after);

const isForDatabase = ({ identity }: BackendSet, database: string | undefined): boolean =>
  database === undefined || identity.pool.name === database;
