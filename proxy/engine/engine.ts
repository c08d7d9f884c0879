/**
 * One data plane: the clients, slots and limits of a process. What belongs to a server is in a
 * `ClusterEngine`. There is no global state, so several engines can coexist.
 */

import { setImmediate } from "node:timers/promises";
import type { Clock, Log, Random } from "../../core/base/ports.ts";
import type { ClusterState } from "../../core/base/state.ts";
import { limitsAllModes } from "../../core/config/pool_limits.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import { type Limits, limitsOf, type WorkerShare } from "../../core/config/workers.ts";
import type { StatementBlock } from "../../core/reports/console/statement_blocks.ts";
import type { AdminResponse } from "../../core/reports/show/response.ts";
import type { PoolId } from "../../core/reports/view/view.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import { withPeerId } from "../../core/wire/peer_keys.ts";
import type { LoginDeps } from "../auth/startup.ts";
import type { Client } from "../client/connection/client.ts";
import type { ConsoleHandler, PeerCommandHandler } from "../client/console.ts";
import { ClientLogin } from "../client/login/client_login.ts";
import { LoginDelays } from "../client/login/login_delays.ts";
import type { OtherEngines } from "../client/signals/other_engines.ts";
import type { StatementParser } from "../parser/parser.ts";
import type { BackendSet } from "../pool/backend_set.ts";
import { Gate } from "../pool/gate.ts";
import { Pool } from "../pool/slots/pool.ts";
import { type SlotRecord, Slots } from "../pool/slots/slots.ts";
import type { VersionedDependency } from "../query_cache/cached_database.ts";
import type { SharedResults } from "../query_cache/shared_results.ts";
import { hasServerTlsChanged } from "../server/address.ts";
import type { BackendDeps, BackendLogin } from "../server/backend.ts";
import { type CancelKey, CancelKeys, type Cancellable } from "../server/cancel_keys.ts";
import type { EngineControl } from "../server/engine_control.ts";
import type { MonitorConnections } from "../server/monitor_connections.ts";
import { MessageBudget } from "../session/handler/message_budget.ts";
import { UnnamedBudget } from "../session/handler/unnamed_budget.ts";
import { StatementBlocks } from "../session/statements/statement_blocks.ts";
import { StatementPolicies } from "../session/statements/statement_policies.ts";
import { Meters } from "../stats/meters.ts";
import type { Conn } from "../transport/conn.ts";
import { reclaimMemory } from "../transport/garbage.ts";
import { randomBytes } from "../util/random_bytes.ts";
import { Clients } from "./clients.ts";
import type { AuthQueryFactory } from "./cluster_auth.ts";
import type { ClusterEngine, ProcessServices } from "./cluster_engine.ts";
import { Clusters } from "./clusters.ts";
import { CompiledCode } from "./compiled_code.ts";
import { sampleHolders } from "./holder_samples.ts";

/** Handles SHOW pool_* and PGPOOL commands. */
export type AdminHandler = (client: Client, analysis: StatementAnalysis) => AdminResponse;

export type EngineOptions = {
  readonly config: Config;
  readonly state: ClusterState;
  readonly parser: StatementParser;
  readonly login: LoginDeps;
  readonly createAuthQuery?: AuthQueryFactory;
  /** The login for the WAL fence's connections. */
  readonly fenceLogin?: () => BackendLogin;
  /** For `CancelGuard`. */
  readonly monitorConnections?: Pick<MonitorConnections, "query">;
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
  readonly peerCommand?: PeerCommandHandler;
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
/** A full GC pauses all clients, so it must be rare. */
const RECLAIM_TICKS = 20;
/**
 * One check notices that a timeout has started, and another that it has expired. Timers can be
 * 50 ms late, so this keeps the total under 250 ms.
 */
const TIMEOUT_CHECK_MS = 70;

export class Engine implements ProcessServices {
  config: Config;
  /** This engine's share of the limits. */
  limits: Limits;
  readonly #part: WorkerShare | undefined;
  readonly others: OtherEngines | undefined;
  login: LoginDeps;
  readonly createAuthQuery: AuthQueryFactory | undefined;
  readonly fenceLogin: (() => BackendLogin) | undefined;
  readonly monitorConnections: Pick<MonitorConnections, "query"> | undefined;
  backendDeps: BackendDeps;
  readonly parser: StatementParser;
  readonly log: Log;
  readonly clock: Clock;
  readonly timeOfDay: Clock;
  /** How far `timeOfDay` is ahead of `clock`. It is rounded to seconds, so that SHOW prints the same times again. */
  clockStepMs = 0;
  readonly steadyClock: Clock;
  readonly loginDelays = new LoginDelays(this);
  readonly random: Random;
  readonly pid: number;
  readonly startedAt: number;
  readonly pool: Pool;
  readonly slots: Slots;
  readonly meters: Meters;
  readonly messageBudget = new MessageBudget();
  readonly unnamedBudget = new UnnamedBudget();
  readonly gate = new Gate();
  readonly policies = new StatementPolicies();
  readonly blocks = new StatementBlocks();
  readonly clients: Clients;
  readonly clusters: Clusters;
  /** Undefined if there is no console. */
  readonly console: ConsoleHandler | undefined;
  readonly peerCommand: PeerCommandHandler | undefined;
  /** `clock()` at the last tick; cheap enough to read per chunk. */
  coarseNow: number;
  readonly answer: AdminHandler;
  /** Returns the statement for the log, without passwords. */
  readonly redact: (sql: string) => string;
  readonly #cancelElsewhere: EngineOptions["cancelElsewhere"];
  readonly #onDdl: EngineOptions["onDdl"];
  readonly #onPoolEffects: EngineOptions["onPoolEffects"];
  readonly #hasClientsElsewhere: () => boolean;
  readonly cancelKeys = new CancelKeys<Cancellable>((size) =>
    withPeerId(randomBytes(size), this.config.peer_id),
  );
  isClosing = false;
  readonly #compiledCode = new CompiledCode();
  #tickCount = 0;
  readonly #timeoutTicker: ReturnType<typeof setInterval>;
  #ticker: ReturnType<typeof setInterval> | undefined;

  constructor(options: EngineOptions) {
    const { config, clock } = options;
    this.config = config;
    this.#part = options.among?.part;
    this.others = options.among?.others;
    this.clients = new Clients(this, options.among?.sharedPlaces ?? 0);
    this.limits = this.#part === undefined ? config : limitsOf(config, this.#part);
    this.login = options.login;
    this.createAuthQuery = options.createAuthQuery;
    this.fenceLogin = options.fenceLogin;
    this.monitorConnections = options.monitorConnections;
    this.backendDeps = options.backendDeps;
    this.parser = options.parser;
    this.log = options.log;
    this.clock = clock;
    this.timeOfDay = options.timeOfDay ?? clock;
    this.steadyClock = options.steadyClock;
    this.meters = new Meters(options.steadyClock);
    this.random = options.random;
    this.pid = options.pid;
    this.answer = options.answer;
    this.console = options.console;
    this.peerCommand = options.peerCommand;
    this.redact = options.redact;
    this.#cancelElsewhere = options.cancelElsewhere;
    this.#onDdl = options.onDdl;
    this.#onPoolEffects = options.onPoolEffects;
    this.#hasClientsElsewhere = options.hasClientsElsewhere ?? (() => false);
    this.startedAt = clock();
    this.coarseNow = this.startedAt;
    const count = config.num_init_children;
    this.pool = new Pool({ slotCount: count, setsPerSlot: config.max_pool });
    this.slots = new Slots({
      count,
      firstPid: options.pid + 1,
      now: this.coarseNow,
      given: options.among?.slots,
      virtualPids: {
        share: options.among?.part,
        peerId: config.peer_id,
        inUse: () =>
          [...this.clients.loggingIn, ...this.clients.inSession].map(({ source }) => source.id),
      },
      onWait: () => this.others?.loadChanged(),
      ignoresBlock: (client) => client instanceof ClientLogin && !client.cluster.isBlocked,
    });
    this.clusters = new Clusters(this, options);
    this.#ticker = setInterval(() => this.#tick(), tickMs);
    this.#timeoutTicker = setInterval(() => this.#checkTimeouts(), TIMEOUT_CHECK_MS);
  }

  /** The cluster of pgpool.conf. */
  get cluster(): ClusterEngine {
    return this.clusters.main;
  }

  clusterOf(server: PoolServer | undefined): ClusterEngine {
    return this.clusters.of(server);
  }

  get state(): ClusterState {
    return this.cluster.state;
  }

  publish(state: ClusterState): void {
    this.cluster.publish(state);
  }

  get clientCount(): number {
    return this.clients.count;
  }

  accept(conn: Conn): void {
    this.clients.accept(conn, this.isClosing);
  }

  // ---------------------------------------------------------------- backends

  /**
   * Invalidates pooled connections in all workers, for statements such as DROP DATABASE or ALTER
   * ROLE.
   */
  broadcastInvalidation(analysis: PoolEffects): void {
    this.#onPoolEffects?.(analysis);
    this.invalidatePools(analysis);
  }

  /** Applies such an invalidation locally. It covers all clusters, since two addresses may lead to one server. */
  invalidatePools({ vacates, altersRoles }: PoolEffects): void {
    for (const database of vacates)
      for (const cluster of this.clusters)
        for (const name of cluster.connections.poolNamesOf(database)) this.expireConnections(name);
    if (vacates.includes(this.config.sr_check_database)) this.cluster.fence.disconnect();
    if (altersRoles) for (const cluster of this.clusters) cluster.invalidateAccess();
  }

  /** A client of `origin` ran DDL in a database (undefined: all). */
  broadcastDdl(database: string | undefined, origin: ClusterEngine): void {
    for (const cluster of this.clusters)
      if (cluster !== origin) cluster.relcache.invalidate(database);
    this.#onDdl?.(database);
  }

  /** Another engine ran DDL in a database (undefined: all). */
  onExternalDdl(database: string | undefined): void {
    for (const cluster of this.clusters) cluster.relcache.invalidate(database);
  }

  /** Closes idle connections to a database (undefined: all) now, and active ones on release. */
  expireConnections(database: string | undefined): void {
    this.closeIdle(database);
    for (const { set } of this.clients.loggingIn)
      if (set && isForDatabase(set, database)) set.markOutdated();
    for (const { set, leases } of this.clients.inSession) {
      if (leases === undefined && isForDatabase(set, database)) set.markOutdated();
    }
  }

  closeIdle(database: string | undefined): void {
    if (database === undefined || database === this.config.sr_check_database)
      this.cluster.fence.disconnect();
    for (const { sharedPools } of this.clusters) sharedPools.recycle(database);
    this.#closeSets(database);
  }

  #closeSets(database: string | undefined): void {
    for (const set of this.pool.removeIdle((each) => isForDatabase(each, database))) set.close();
  }

  resume(database: string | undefined): boolean {
    const isResumed = this.gate.resume(database);
    this.clients.each((client) => client.input.pausedMessages?.resume());
    return isResumed;
  }

  setBlocks(blocks: readonly StatementBlock[]): void {
    this.blocks.replace(blocks);
    if (blocks.length === 0) {
      this.policies.disable(this.blocks);
      return;
    }
    this.policies.enable(this.blocks);
    this.clients.each((client) => client.cancellation.rejectWaitingIfBlocked());
  }

  // ---------------------------------------------------------------- cancel requests

  async cancel(key: CancelKey, log = this.log): Promise<boolean> {
    const client = this.cancelKeys.holderOf(key);
    await client?.cancel(log);
    return client !== undefined || (await this.#cancelElsewhere?.(key)) === true;
  }

  // ---------------------------------------------------------------- reload and timers

  /** `moved` is the state of the new servers, if the reload moves the cluster. */
  reconfigure(
    config: Config,
    login: LoginDeps,
    backendDeps: BackendDeps,
    moved?: ClusterState,
  ): void {
    const previous = new Map<object, Config>([...this.clusters].map((each) => [each, each.config]));
    const isTlsChanged = hasServerTlsChanged(this, { config, backendDeps });

    // No limit would count the connections that slots have cached.
    if (limitsAllModes(config) && !limitsAllModes(this.config)) this.expireConnections(undefined);
    this.config = config;
    this.limits = this.#part === undefined ? config : limitsOf(config, this.#part);
    this.login = login;
    this.backendDeps = backendDeps;
    if (moved !== undefined) this.clusters.replaceMain(moved);
    for (const cluster of this.clusters) cluster.reconfigure();
    // Pooled connections may not satisfy the new TLS settings.
    if (isTlsChanged) this.expireConnections(undefined);
    this.clients.each((client) => client.reconfigured(previous.get(client.cluster) ?? config));
    this.clients.moves.onReload(this.clusters);
  }

  #tick(): void {
    this.coarseNow = this.clock();
    this.clockStepMs = Math.round((this.timeOfDay() - this.coarseNow) / 1000) * 1000;
    this.meters.tick(this.#poolsInUse());
    this.meters.holders.record(sampleHolders(this.clusters));
    this.#compiledCode.tick();
    if (++this.#tickCount % RECLAIM_TICKS === 0) reclaimMemory();
    this.others?.tick();
    this.clusters.tick();
    this.clients.tick(this.cluster.draining.isQuiescing);
    this.cluster.deadlocks.tick();
  }

  #checkTimeouts(): void {
    const now = this.clock();
    for (const { sharedPools } of this.clusters) sharedPools.checkTimeouts();
    this.clients.checkTimeouts(now, this.cluster.draining.isQuiescing);
    this.#ageIdleSets(now);
    this.unnamedBudget.tick(TIMEOUT_CHECK_MS);
  }

  *#poolsInUse(): Generator<PoolId> {
    for (const { set } of this.clients.inSession)
      yield { database: set.identity.pool.name, user: set.identity.user };
  }

  #ageIdleSets(now: number): void {
    const { connection_life_time: lifeSeconds, server_check_delay: checkSeconds } = this.config;
    for (const set of this.pool.idle())
      set.needsCheck = checkSeconds > 0 && now - set.releasedAt >= checkSeconds * 1000;
    if (lifeSeconds === 0) return;
    const before = now - lifeSeconds * 1000;
    for (const set of this.pool.removeIdle((each) => each.releasedAt <= before)) set.close();
  }

  /** Active clients of the cluster of pgpool.conf. All clients of another process count as one. */
  get busyCount(): number {
    const standalone = this.clusters.hasStandalone ? this.clients.standaloneCount : 0;
    return this.clients.busyCount - standalone + (this.#hasClientsElsewhere() ? 1 : 0);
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
    await Promise.all([...this.clusters].map(({ sharedPools }) => sharedPools.close()));
    // Sockets flush the clients' final errors in the event loop iteration between these two.
    await setImmediate();
    await setImmediate();
    clearInterval(this.#ticker);
    clearInterval(this.#timeoutTicker);
    for (const cluster of this.clusters) cluster.stop();
    this.#ticker = undefined;
  }

  /** Terminates all clients and stops pooling. */
  terminateAll(): void {
    this.isClosing = true;
    this.closeIdle(undefined);
    this.clients.terminateAll();
  }
}

const isForDatabase = ({ identity }: BackendSet, database: string | undefined): boolean =>
  database === undefined || identity.pool.name === database;
