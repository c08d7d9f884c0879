/**
 * One cluster: that of pgpool.conf, or a standalone server. It creates the cluster's components, and
 * passes state changes, reloads and ticks to them.
 * A client uses exactly one, so no catalog data or result can reach it from another.
 */

import type { PgpoolError } from "../../core/base/errors.ts";
import type { Clock, Log, Random } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { isLive, nodeId, primaryOrMain, replicates } from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { isFailoverExternal } from "../../core/config/external_failover.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import { consistencyOf } from "../../core/config/read_consistency.ts";
import type { Config } from "../../core/config/schema.ts";
import { hasMoved } from "../../core/config/server_move.ts";
import type { Limits } from "../../core/config/workers.ts";
import { healthyView } from "../../core/failover/health/unhealthy_standbys.ts";
import { stalePrimaries } from "../../core/failover/primary/primary_change.ts";
import { restartGraceMs } from "../../core/failover/promotion/promotion_limits.ts";
import { standaloneConfig } from "../../core/failover/servers/standalone.ts";
import type { PoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import type { LoginDeps } from "../auth/startup.ts";
import { RelationCache } from "../catalog/lookups/relcache.ts";
import type { Client } from "../client/connection/client.ts";
import type { ConsoleHandler, PeerCommandHandler } from "../client/console.ts";
import type { LoginEngine } from "../client/login/client_login.ts";
import type { LoginDelays } from "../client/login/login_delays.ts";
import type { OtherEngines } from "../client/signals/other_engines.ts";
import type { StatementParser } from "../parser/parser.ts";
import { AccessValidator } from "../pool/access_validator.ts";
import type { Gate } from "../pool/gate.ts";
import { SharedPools } from "../pool/shared/shared_pools.ts";
import type { UserPools } from "../pool/shared/user_pools.ts";
import type { Pool } from "../pool/slots/pool.ts";
import type { Slots } from "../pool/slots/slots.ts";
import { SlowStandbys } from "../pool/slow_standbys.ts";
import type { VersionedDependency } from "../query_cache/cached_database.ts";
import { QueryCache } from "../query_cache/query_cache.ts";
import type { SharedResults } from "../query_cache/shared_results.ts";
import { needsRebalancing } from "../routing/balance.ts";
import type { WalFence } from "../routing/fence/wal_fence.ts";
import { nodeAddress, standaloneAddress } from "../server/address.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "../server/backend.ts";
import { CancelGuard } from "../server/cancel_guard.ts";
import type { CancelKey, CancelKeys, Cancellable } from "../server/cancel_keys.ts";
import { Draining } from "../server/draining.ts";
import { Endpoints } from "../server/endpoints.ts";
import type { EngineControl } from "../server/engine_control.ts";
import { HostList } from "../server/host_list.ts";
import { cancelLostStatements } from "../server/lost_statements.ts";
import type { MonitorConnections } from "../server/monitor_connections.ts";
import { ServerProbes } from "../server/server_probes.ts";
import type { MessageBudget } from "../session/handler/message_budget.ts";
import { SnapshotGate } from "../session/handler/snapshots.ts";
import type { UnnamedBudget } from "../session/handler/unnamed_budget.ts";
import type { StatementPolicies } from "../session/statements/statement_policies.ts";
import { Counters } from "../stats/counters.ts";
import type { Meters } from "../stats/meters.ts";
import type { Clients } from "./clients.ts";
import { type AuthQueryFactory, ClusterAuth } from "./cluster_auth.ts";
import { ClusterConnections } from "./cluster_connections.ts";
import { newWalFence } from "./cluster_fence.ts";
import { ClusterRouting } from "./cluster_routing.ts";
import { DeadlockSearch } from "./deadlock_search.ts";

/** What all clusters of a process share (`Engine`). */
export interface ProcessServices {
  readonly config: Config;
  readonly login: LoginDeps;
  readonly createAuthQuery: AuthQueryFactory | undefined;
  readonly fenceLogin: (() => BackendLogin) | undefined;
  readonly monitorConnections: Pick<MonitorConnections, "query"> | undefined;
  readonly limits: Limits;
  readonly backendDeps: BackendDeps;
  readonly coarseNow: number;
  readonly isClosing: boolean;
  readonly busyCount: number;
  readonly parser: StatementParser;
  readonly log: Log;
  readonly clock: Clock;
  readonly timeOfDay: Clock;
  readonly steadyClock: Clock;
  readonly random: Random;
  readonly pid: number;
  readonly others: OtherEngines | undefined;
  readonly clients: Clients;
  readonly slots: Slots;
  readonly pool: Pool;
  readonly gate: Gate;
  readonly meters: Meters;
  readonly messageBudget: MessageBudget;
  readonly unnamedBudget: UnnamedBudget;
  readonly policies: StatementPolicies;
  readonly loginDelays: LoginDelays;
  readonly cancelKeys: CancelKeys<Cancellable>;
  readonly console: ConsoleHandler | undefined;
  readonly peerCommand: PeerCommandHandler | undefined;
  readonly answer: LoginEngine["process"]["answer"];
  readonly redact: (sql: string) => string;
  clusterOf(server: PoolServer | undefined): ClusterEngine;
  cancel(key: CancelKey, log: Log): Promise<boolean>;
  broadcastInvalidation(analysis: PoolEffects): void;
  broadcastDdl(database: string | undefined, origin: ClusterEngine): void;
}

export type ClusterOptions = {
  readonly server?: PoolServer;
  readonly state: ClusterState;
  readonly control: EngineControl;
  /** Continues the statistics of a replaced cluster. */
  readonly counters?: Counters;
  readonly sharedResults?: (onChanged: (dependency: VersionedDependency) => void) => SharedResults;
};

export class ClusterEngine implements LoginEngine {
  /** Undefined for the cluster of pgpool.conf. */
  server: PoolServer | undefined;
  /** The servers that it had when the cluster of pgpool.conf moved. */
  #formerBackends: Config["backends"] | undefined;
  readonly #hostList: HostList | undefined;
  config: Config;
  limits: Limits;
  backendDeps: BackendDeps;
  readonly auth: ClusterAuth;
  readonly routing: ClusterRouting;
  readonly connections: ClusterConnections;
  readonly relcache: RelationCache;
  readonly readConsistency: Config["read_consistency"];
  /** Records writes for the query cache; undefined if no cache needs them. */
  readonly changes: QueryCache | undefined;
  readonly fence: WalFence;
  control: EngineControl;
  readonly accessValidator: AccessValidator;
  readonly sharedPools: SharedPools;
  readonly counters: Counters;
  readonly draining: Draining;
  readonly snapshots = new SnapshotGate();
  readonly replicaChunks = { value: 0 };
  readonly endpoints: Endpoints = new Endpoints(this);
  readonly servers = new ServerProbes(this);
  readonly cancelGuard: CancelGuard = new CancelGuard(this);
  readonly loggedQueryFailures = new Set<string>();
  readonly slowStandbys = new SlowStandbys(
    // Detached nodes are probed by the control plane.
    async (node) => !isLiveIn(this.#state, node) || (await this.servers.acceptsConnections(node)),
    (node, isSlow) => this.#logSlowStandby(node, isSlow),
  );
  #state: ClusterState;
  readonly deadlocks: DeadlockSearch = new DeadlockSearch(this);

  /** Shared with the other clusters. */
  readonly process: ProcessServices;
  // The process's values, for the pools and connections of this cluster.
  readonly parser: StatementParser;
  readonly log: Log;
  readonly clock: Clock;
  readonly timeOfDay: Clock;
  readonly steadyClock: Clock;
  readonly gate: Gate;
  readonly meters: Meters;

  constructor(process: ProcessServices, options: ClusterOptions) {
    this.process = process;
    this.parser = process.parser;
    this.log = process.log;
    this.clock = process.clock;
    this.timeOfDay = process.timeOfDay;
    this.steadyClock = process.steadyClock;
    this.gate = process.gate;
    this.meters = process.meters;
    this.limits = process.limits;
    this.backendDeps = process.backendDeps;

    const { clock, steadyClock, log } = process;
    const { server } = options;
    this.server = server;
    if (server && server.hosts.length > 1) this.#hostList = new HostList(server, steadyClock, log);
    const config = this.#currentConfig();
    this.config = config;
    this.auth = new ClusterAuth(process, this);
    this.connections = new ClusterConnections(process, this);
    this.relcache = new RelationCache({
      sizeMax: config.relcache_size,
      expireMs: config.relcache_expire * 1000,
      shared: config.enable_shared_relcache,
      log: process.log,
      clock,
      steadyClock,
      primary: () => primaryOrMain(this.#state),
      onDdl: (database) => process.broadcastDdl(database, this),
      onExternalDdl: (database) => this.changes?.onExternalDdl(database),
    });
    this.routing = new ClusterRouting(process, {
      config,
      state: options.state,
      relcache: this.relcache,
      nodeOfPid: (pid) => this.connections.nodeOfPid(pid),
      compareSettings: (names) => this.control.compareSettings(names),
    });
    this.readConsistency = consistencyOf(config);
    this.fence = newWalFence(this, process.fenceLogin);
    // Under strict nothing is cached, but other pgpools that share memcached must learn of writes.
    this.changes =
      config.memory_cache_enabled && (this.readConsistency !== "strict" || options.sharedResults)
        ? new QueryCache({
            params: { ...config, read_consistency: this.readConsistency },
            clock: steadyClock,
            ...(options.sharedResults && { shared: options.sharedResults }),
          })
        : undefined;
    this.control = options.control;
    this.counters = options.counters ?? new Counters();
    this.accessValidator = new AccessValidator(
      steadyClock,
      (database) => this.relcache.catalogOf(database).migrations,
    );
    this.#state = options.state;
    this.cancelGuard.observe(options.state);
    this.draining = new Draining(this, options.state);
    this.sharedPools = new SharedPools(this, log);
  }

  get monitorConnections(): Pick<MonitorConnections, "query"> | undefined {
    return this.server === undefined ? this.process.monitorConnections : undefined;
  }

  get state(): ClusterState {
    return this.#state;
  }

  get hasExternalFailover(): boolean {
    return isFailoverExternal(this.config);
  }

  promotionDelayMs(primary: NodeId): number | undefined {
    const { failover_method, failover_command, backends } = this.config;
    const isBuiltin = failover_method === "promote" && failover_command === "";
    return isBuiltin ? restartGraceMs(backends[primary]) : undefined;
  }

  get isBlocked(): boolean {
    return this.server === undefined && this.process.slots.isBlocked;
  }

  addressOf(node: NodeId): BackendAddress {
    const { config, server } = this;
    if (server === undefined || this.#formerBackends !== undefined)
      return nodeAddress(config, node);
    return standaloneAddress(config, server, this.#hostList);
  }

  #eachClient(work: (client: Client) => void): void {
    this.process.clients.each((client) => client.cluster === this && work(client));
  }

  serverReplaced(node: NodeId): void {
    const { hostname, port } = this.addressOf(node);
    const name = this.server?.key ?? `DB node ${node} (${hostname}:${port})`;
    this.log.write("LOG", `a server of ${name} was replaced or restarted`, {
      detail: "Remaining connections to the previous server are closed.",
    });
    if (node === primaryOrMain(this.#state)) {
      // The new server may lack the last commits, or have other OIDs.
      this.changes?.clear("failover");
      this.relcache.invalidate(undefined);
      this.sharedPools.clearLoginCache();
    }
    this.connections.closeRetired();
  }

  /** Roles may have changed. */
  invalidateAccess(): void {
    this.accessValidator.invalidate();
    this.sharedPools.invalidateAccess();
    this.auth.login.serverPasswords?.invalidate();
  }

  /** Undefined while memory_cache_enabled is off. */
  get queryCache(): QueryCache | undefined {
    return this.changes?.cachesResults ? this.changes : undefined;
  }

  terminateClientsOf(pools: UserPools, error: PgpoolError): void {
    this.#eachClient((client) => client.leases?.pools === pools && client.terminate(error));
  }

  // ---------------------------------------------------------------- cluster changes

  publish(published: ClusterState): void {
    const before = this.#state;
    const publishedBefore = this.draining.published;
    const state = this.draining.viewOf(published);
    this.#state = state;
    this.routing.publish(state);
    this.cancelGuard.observe(published);
    // A drained node goes down twice: for sessions when the drain starts, and when it is detached.
    const hasNewWriter = movesWrites(before, state) || movesWrites(publishedBefore, published);
    // A standby that has served in place of a primary replays the rest of its WAL at its promotion.
    const isPromoted = state.primary !== undefined && state.primary !== before.primary;
    // At startup nothing has been read, so results in memcached stay valid.
    const hasRead = (this.changes?.selects ?? 0) > 0;
    if (hasNewWriter || (isPromoted && hasRead)) this.changes?.clear("failover");
    const drained = goneNodes(before, state).filter(({ isDraining }) => isDraining);
    const deposed = stalePrimaries(publishedBefore, published, this.config.backends);
    const lost = goneNodes(healthyView(publishedBefore), healthyView(published));
    const gone = [...drained, ...lost, ...deposed];
    const { primary } = publishedBefore;
    if (primary !== undefined && published.nodes[primary]?.status === "down")
      this.#cancelStatementsOn(primary);
    this.connections.closeUnusable();
    this.sharedPools.publish(state);
    if (before.primary !== state.primary) this.sharedPools.clearLoginCache();
    for (const { id } of gone) this.slowStandbys.clear(id);
    if (gone.length > 0) this.fence.disconnect();
    if (lost.some(({ isForeign }) => isForeign)) this.changes?.clear("failover");
    const joined = replicates(state)
      ? state.nodes.filter((node) => isLive(node) && !isLiveIn(before, node.id))
      : [];
    this.#eachClient((client) => client.servers.clusterChanged(gone, joined));
    if (needsRebalancing(before, state))
      this.#eachClient(({ leases }) => leases?.rebalance("cluster"));
    this.endpoints.clusterChanged(before);
    for (const wake of this.#stateWaiters) wake();
  }
  readonly #stateWaiters = new Set<() => void>();

  /** Must be called before the connections are closed. Includes those of disconnected clients. */
  #cancelStatementsOn(node: NodeId): void {
    const running = new Set<Backend>();
    this.#eachClient(({ servers }) => {
      for (const backend of servers.runningBackends()) running.add(backend);
    });
    for (const { pool } of this.sharedPools.all())
      for (const { backend } of pool.abandoned) running.add(backend);
    const backends = [...running].filter((backend) => backend.node === node);
    void cancelLostStatements(node, backends, this, this.log);
  }

  /** Resolves on the next cluster change or after `timeoutMs`. */
  async stateChanged(timeoutMs: number): Promise<void> {
    const { promise, resolve } = Promise.withResolvers<void>();
    const timer = setTimeout(resolve, clampDelay(timeoutMs));
    this.#stateWaiters.add(resolve);
    await promise;
    clearTimeout(timer);
    this.#stateWaiters.delete(resolve);
  }

  /** Called on becoming leader: recent writes through other pgpools are unknown. */
  startCold(): void {
    this.changes?.onExternalWrites();
    this.routing.startCold(this.config);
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

  // ---------------------------------------------------------------- reload and timers

  /** Keeps the current addresses for the remaining clients, without a control plane. */
  retire(control: EngineControl): void {
    const { hostname, port } = this.addressOf(primaryOrMain(this.#state) ?? nodeId(0));
    this.server = { key: `${hostname}:${port}`, hosts: [hostname], port, loadBalanceHosts: true };
    this.control = control;
    this.#formerBackends = this.config.backends;
    // New clients of this server use another cluster, whose writes this cache never sees.
    this.changes?.shared?.close();
    this.changes?.beginExternalWrites();
  }

  /** Called when the process has a new configuration. */
  reconfigure(): void {
    const config = this.#currentConfig();
    const isStatic = this.server === undefined && config.cluster_source === "static";
    const replaced = this.config.backends.filter((each) => isStatic && hasMoved(each, config));
    this.config = config;
    this.limits = this.process.limits;
    this.backendDeps = this.process.backendDeps;
    this.auth.reconfigure();
    this.routing.reconfigure(config);
    this.fence.disconnect(); // the addresses or the login may have changed
    this.changes?.configure({ ...config, read_consistency: this.readConsistency });
    for (const { id } of replaced) this.endpoints.addressChanged(id);
  }

  #currentConfig(): Config {
    const { config } = this.process;
    // Running sessions cannot change their clustering mode.
    if (this.#formerBackends !== undefined) return { ...config, backends: this.#formerBackends };
    return this.server === undefined ? config : standaloneConfig(config);
  }

  /** Called once a second. */
  tick(): void {
    this.changes?.tick();
    this.fence.tick();
    this.snapshots.tick();
    this.sharedPools.tick();
    this.endpoints.tick();
  }

  stop(): void {
    this.changes?.shared?.close();
    this.slowStandbys.stop();
    this.fence.disconnect();
  }
}

const isLiveIn = (state: ClusterState, id: NodeId): boolean => {
  const node = state.nodes[id];
  return node !== undefined && isLive(node);
};

const goneNodes = (before: ClusterState, after: ClusterState) =>
  after.nodes.filter((node) => !isLive(node) && isLiveIn(before, node.id));

const movesWrites = (before: ClusterState, after: ClusterState): boolean =>
  primaryOrMain(before) !== primaryOrMain(after);
