/**
 * The control plane: cluster state, health checks, the streaming replication check and transitions.
 * Sessions report failures through `EngineControl`; PCP and online recovery send commands through
 * `ClusterControl`.
 */

import type { Clock, Log } from "../../core/base/ports.ts";
import {
  type BackendNode,
  type ClusterState,
  changeOf,
  detachedPrimary,
  isLive,
  type NodeId,
  primaryOrMain,
  replicates,
  type ServerIdentity,
} from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { isFailoverExternal } from "../../core/config/external_failover.ts";
import type { Config } from "../../core/config/schema.ts";
import { isUsed } from "../../core/config/schema.ts";
import { hasMoved } from "../../core/config/server_move.ts";
import type { HealthInput, NodeHealth } from "../../core/failover/health/health.ts";
import type { PrimaryChange } from "../../core/failover/primary/primary_change.ts";
import { serverOf } from "../../core/failover/primary/primary_record.ts";
import { lagHint } from "../../core/failover/promotion/catch_up.ts";
import { promoterOf, promotesInternally } from "../../core/failover/promotion/promotion_limits.ts";
import { standbyRefusal } from "../../core/failover/promotion/recorded_promotion.ts";
import {
  hasBuiltinSwitchover,
  isBuiltinSwitchover,
} from "../../core/failover/promotion/switchover.ts";
import { NOT_BUILTIN_WARNING } from "../../core/failover/promotion/switchover_warnings.ts";
import type { RecordStore } from "../../core/failover/synchronous/record_store.ts";
import { fenceCommand } from "../../core/failover/transitions/command_text.ts";
import type {
  AdminResult,
  ClusterControl,
  Drained,
  PromoteOptions,
  TransitionLock,
  WatchdogPeers,
} from "../../core/failover/transitions/control.ts";
import {
  type FailoverRequest,
  OPERATOR_COMMAND,
} from "../../core/failover/transitions/failover_request.ts";
import { REFUSALS } from "../../core/failover/transitions/outcome.ts";
import { staleReason } from "../../core/failover/transitions/refusals.ts";
import {
  classifyFailure,
  hasAddressChanged,
  type ProbeDeps,
  ProbeTimeout,
  reasonOf,
  sleep,
  withBackend,
} from "../server/connection.ts";
import type { DisconnectKind, EngineControl } from "../server/engine_control.ts";
import type { MonitorConnections } from "../server/monitor_connections.ts";
import { runCommand } from "./command.ts";
import { Controller, type StatusStore, type Subscriber } from "./controller.ts";
import { Failover } from "./failover.ts";
import { HealthChecks, type ProbeResult } from "./health/health_check.ts";
import { LockMonitor } from "./health/lock_monitor.ts";
import { StreamingCheck, srCheckLogin } from "./health/probes.ts";
import { Reachability } from "./health/reachability.ts";
import { Reattacher } from "./health/reattacher.ts";
import { followsPrimary } from "./health/rejoin_probe.ts";
import { CommitCheck } from "./primary/commit_check.ts";
import { LastPrimary } from "./primary/last_primary.ts";
import { PrimaryLease } from "./primary/primary_lease.ts";
import { RestartCheck } from "./primary/restart_check.ts";
import { CatchUp } from "./promotion/catch_up.ts";
import { Promotion } from "./promotion/promotion.ts";
import { chooseScriptCandidate } from "./promotion/script_candidate.ts";
import { Switchover } from "./promotion/switchover.ts";
import { queryStatsReaders, StatsReaders } from "./servers/stats_readers.ts";

export type ControlPlaneOptions = {
  readonly deps: ProbeDeps;
  readonly store: StatusStore;
  /** The file pgpool_primary; undefined if nothing is saved. */
  readonly primaryStore: StatusStore | undefined;
  /** Holds the record of `synchronous_mode`. */
  readonly synchronousStore: RecordStore;
  /** The file pgpool_rejoinable. */
  readonly rejoinStore?: StatusStore | undefined;
  readonly log: Log;
  /** Wall clock, for display only. */
  readonly clock: Clock;
  /** In milliseconds. */
  readonly monotonicClock: Clock;
  readonly pid: number;
  /**
   * For health_check_test: the content of the file backend_down_request in work_dir; undefined when there
   * is none.
   */
  readonly downRequests: () => string | undefined;
  /**
   * For graceful commands: waits until these nodes have no open transaction, or until the timeout.
   */
  readonly drain: (nodes: readonly NodeId[], timeoutMs: number) => Promise<Drained>;
  /** May be set even without a watchdog. */
  readonly peers?: WatchdogPeers | undefined;
};

/** Minimum interval between health checks triggered by lost connections. */
const RECHECK_MIN_MS = 250;
const STATS_READERS_TIMEOUT_MS = 5000;
/** How often to check whether a primary that leaves the cluster has a successor, in milliseconds. */
const SUCCESSOR_POLL_MS = 500;
/** After this, the standbys are asked to renew the lease on the primary. */
const LEADER_TIMEOUT_MS = 1000;
const RESOURCE_RETRY_MS = 1000;
const SWITCHOVER_PROBE_MS = 3000;
const SWITCHOVER_CONFIRM_MS = 3000;
const SWITCHOVER_POLL_MS = 100;

export class ControlPlane implements ClusterControl, EngineControl {
  readonly locks: LockMonitor;
  readonly #options: ControlPlaneOptions;
  readonly #controller: Controller;
  readonly #lastPrimary: LastPrimary;
  readonly #failover: Failover;
  readonly #streaming: StreamingCheck;
  readonly #restarts: RestartCheck;
  readonly #health: HealthChecks;
  readonly #promotion: Promotion;
  readonly #lease: PrimaryLease;
  readonly #switchover: Switchover;
  readonly #catchUp: CatchUp;
  readonly #reachability: Reachability;
  readonly #reattacher: Reattacher;
  readonly #statsReaders: StatsReaders;
  readonly #stop = new AbortController();
  /** False in a smart stop, unless it began during a failover. */
  #mayBePromoting = true;
  /** Nodes that are checked after a lost connection. */
  readonly #suspected = new Set<NodeId>();
  readonly #recheckedAt = new Map<NodeId, number>();
  /** The configuration that the state reflects. */
  #config: Config;

  constructor(options: ControlPlaneOptions) {
    this.#options = options;
    const { deps, log, clock: timeOfDay, monotonicClock: clock, pid, store, peers } = options;
    const config = deps.config();
    this.#config = config;
    const { backends, backend_clustering_mode: mode } = config;
    const areAwaited = isFailoverExternal(config);
    const rejoin = {
      isEnabled: () =>
        deps.config().failover_method === "promote" && mode === "streaming_replication",
      store: options.rejoinStore,
    };
    this.#controller = new Controller({
      mode,
      backends,
      store,
      areAwaited,
      rejoin,
      log,
      clock: timeOfDay,
    });
    const controller = this.#controller;
    this.#lastPrimary = new LastPrimary({
      store: mode === "streaming_replication" ? options.primaryStore : undefined,
      config: deps.config,
      onChange: (lineage) => controller.setLineage(lineage),
      log,
      clock,
    });
    const commits = new CommitCheck({
      deps,
      state: () => controller.state,
      lastPrimary: this.#lastPrimary,
      synchronousStore: options.synchronousStore,
      peers,
      signal: this.#stop.signal,
    });
    this.#restarts = new RestartCheck({
      acceptedId: (node) => commits.acceptedId(node),
      check: (node) => this.#streaming.verifyPrimary(node),
    });
    this.#streaming = new StreamingCheck({
      deps: { ...deps, log: logOf(log, pid, "WORKER", "sr_check_worker") },
      controller,
      lastPrimary: this.#lastPrimary,
      commits,
      mayCheck: () =>
        !this.#failover.busy && !this.#failover.following && peers?.isFollowing !== true,
      checkPrimary: (node, serverId) => this.checkPrimary(node, serverId),
      setStatsReaders: (users) => this.#statsReaders.set(users),
      onPrimaryChange: (change) => void this.#onPrimaryChange(change),
      attachPromoted: (node) => {
        if (!this.#isLeader) return;
        const cause = "it was promoted while detached";
        void this.#failover.request({ kind: "attach", node }, { confirmed: true, cause });
      },
      detachIneligible: (node, why) => {
        if (!this.#isLeader) return;
        log.write("WARNING", `detaching node ${node}: ${why}`, {
          hint: "Check its address, or rebuild it as a standby of the current primary.",
        });
        const request = { kind: "detach", nodes: [node], why } as const;
        void this.#failover.request(request, { confirmed: true, switchover: true });
      },
      detachFalseNode: (node) => {
        if (!this.#isLeader) return;
        const why = "it is a false primary";
        const request = { kind: "detach", nodes: [node], why } as const;
        void this.#failover.request(request, { confirmed: true, switchover: true });
      },
    });
    const lacksCommits = async (node: NodeId) =>
      (await this.#streaming.checkCommits(node)) !== undefined;
    this.#promotion = new Promotion({
      deps,
      state: () => controller.state,
      log,
      lastPrimary: this.#lastPrimary,
      synchronousStore: options.synchronousStore,
      verifyPrimary: async (node) => (await this.#streaming.verifyPrimary(node)) === undefined,
      lacksCommits,
      isRefused: (node) => this.#streaming.isRefused(node),
      hasWatchdog: config.use_watchdog,
      isLeader: () => this.#isLeader,
      leaderSince: () => peers?.leaderSince,
      resume: (node) =>
        void this.execute(
          { kind: "resume", node, byOperator: false },
          "the primary failed before this pgpool took over",
        ),
      attach: (node, asBefore) => {
        const request = { kind: "attach", node, asBefore } as const;
        void this.#failover.request(request, { confirmed: true });
      },
      reportWaitReason: (why) => controller.setPromotionWaitReason(why),
      reportWalHang: (node, isWalHung) => controller.report(node, { isWalHung }),
      // No retries, since the old primary must be probed again before another attempt.
      fence: (lost, nextPrimary) =>
        this.#runScript(fenceCommand(deps.config(), lost, nextPrimary), { triesMax: 1 }),
    });
    this.#lease = new PrimaryLease({
      state: () => controller.state,
      isRequired: (node) => config.use_watchdog && this.#promotion.mayBeFenced(node),
      confirm: async (node) =>
        (await Promise.race([
          peers?.confirmPrimary(node),
          sleep(LEADER_TIMEOUT_MS, this.#stop.signal),
        ])) === true || (await this.#promotion.confirmUnfenced(node)),
      quarantine: (node) => {
        const why = "neither the leader nor the standbys confirm that it is still the primary";
        void this.#failover.request({ kind: "quarantine", nodes: [node], why });
      },
      clock,
      after,
    });
    this.#switchover = new Switchover({
      deps,
      state: () => controller.state,
      promotion: this.#promotion,
      isLeader: () => this.#isLeader,
      lastPrimary: () => this.#lastPrimary.record,
      lacksCommits,
      log,
      signal: this.#stop.signal,
    });
    this.#catchUp = new CatchUp(deps, this.#stop.signal);
    this.#failover = new Failover({
      controller,
      rules: deps.config,
      log,
      pid,
      findPrimary: () => this.#streaming.findPrimary(),
      findSuccessor: (lost) => this.#streaming.findSuccessor(lost),
      mayBePrimary: (node) => this.#mayBePrimary(node),
      elect: async (lost) => (this.#isLeader ? await this.#promotion.elect(lost) : undefined),
      chooseCandidate: (main) => chooseScriptCandidate(deps, this.state, main, this.#stop.signal),
      run: async (text) => void (await this.#runScript(text)),
      pause: sleep,
      clock,
      decide: async (request, details) => (await peers?.decide(request, details)) ?? "proceed",
      leaderSince: () => peers?.leaderSince,
      follow: async (begins) => await peers?.notifyFollowPrimary(begins),
      waitForPeers: async (drainMs) => await peers?.waitForPeers(drainMs),
      drain: options.drain,
      switchover: this.#switchover,
      catchUp: this.#catchUp,
    });
    const healthLog = logOf(log, pid, "HEALTH_CHECK", "health_check");
    this.#health = new HealthChecks({
      inputOf: (node) => this.#healthInput(node),
      clock,
      after,
      log: healthLog,
      attempt: (node, timeoutMs, signal) => this.#probe(node, timeoutMs, signal),
      setUnhealthy: (node, isUnhealthy) =>
        this.#controller.report(node, { isUnhealthy: isUnhealthy || undefined }),
      detach: (node, why, switchover) => {
        if (this.state.nodes[node]?.status === "quarantine") void this.#revoteOn(node, why);
        else this.#detach(node, "health check failed", why, switchover);
      },
      attach: (node, restore) => {
        // the node may have missed a write, so an operator has to decide
        if (restore && replicates(this.state)) return;
        if (restore && this.#lease.isExpired(node)) return;
        const request = { kind: restore ? "restore" : "attach", node } as const;
        const cause = restore ? "health check succeeded" : "auto_failback";
        void this.#failover.request(request, { confirmed: true, cause });
      },
    });
    this.#reachability = new Reachability({
      needsProbes: (node) =>
        !this.#stop.signal.aborted &&
        deps.config().backends[node]?.health_check_period === 0 &&
        this.state.nodes.some((each) => each.id === node && isLive(each)),
      probe: (node) => this.#probe(node, deps.addressOf(node).connectTimeoutMs, this.#stop.signal),
      setUnreachable: (node, isUnreachable) =>
        controller.report(node, { isUnreachable: isUnreachable || undefined }),
      sleep: (ms) => sleep(ms, this.#stop.signal),
    });
    this.#reattacher = new Reattacher({
      state: () => controller.state,
      mayAct: () =>
        this.#isLeader && controller.state.ongoing === undefined && !this.#failover.following,
      promoter: () => {
        if (!this.#mayBePromoting) return "nobody";
        const { failover_command, failover_method } = deps.config();
        if (failover_command !== "") return "command";
        const isWatched = failover_method === "promote" && this.state.lostPrimary !== undefined;
        return isWatched ? "pgpool" : "nobody";
      },
      probe: async (node) => {
        const role = this.#isSimulatedDown(node) ? undefined : await this.#streaming.roleOf(node);
        const { primary, rejoinable } = this.state;
        if (role === "streaming" && primary !== undefined && rejoinable?.includes(node)) {
          return (await followsPrimary(deps, node, primary, this.#stop.signal)) ? role : "standby";
        }
        return role === "primary" && this.#streaming.whyIneligible(node) ? undefined : role;
      },
      lineages: () => this.#streaming.lineages,
      attach: (node, asBefore) =>
        this.#failover.request({ kind: "attach", node, asBefore }, { confirmed: true }),
      clock,
      after,
      log,
    });
    this.subscribe((state) => this.#reattacher.clusterChanged(state));
    this.locks = new LockMonitor({
      deps,
      state: () => this.state,
      clock,
      signal: this.#stop.signal,
    });
    this.#statsReaders = new StatsReaders({
      targetNode: () =>
        deps.config().sr_check_user === "" ? undefined : primaryOrMain(this.state),
      query: (node) => {
        const limit = { timeoutMs: STATS_READERS_TIMEOUT_MS, signal: this.#stop.signal };
        return withBackend(deps, node, srCheckLogin(deps.config()), limit, queryStatsReaders);
      },
      clock,
    });
  }

  get monitorConnections(): MonitorConnections {
    return this.#promotion.connections;
  }

  get state(): ClusterState {
    return this.#controller.state;
  }

  get isFailingOver(): boolean {
    return this.#failover.inProgress;
  }

  /** Called with every subsequent snapshot. */
  subscribe(subscriber: Subscriber): void {
    this.#controller.subscribe(subscriber);
  }

  /** Reads pgpool_status and pgpool_primary, or discards them. Call this before `start`. */
  loadStatus(discard: boolean): void {
    this.#controller.loadStatus(discard);
    if (discard) this.#lastPrimary.discard();
    else this.#lastPrimary.load();
    if (this.#lastPrimary.hasMoved) this.verifyStandbys(undefined);
  }

  /** Resolves after the first search for the primary. The search and the checks continue. */
  async start(): Promise<void> {
    let before = this.state;
    this.subscribe((state) => {
      const { joined, primary } = changeOf(before, state);
      const streaming = state.nodes.filter((node) => streamsAgain(before.nodes[node.id], node));
      const { backends } = this.#options.deps.config();
      const unchecked = state.nodes.filter(
        ({ id, status }) =>
          status === "quarantine" &&
          before.nodes[id]?.status !== status &&
          backends[id]?.health_check_period === 0,
      );
      before = state;
      const toCheck = [...joined, ...[...streaming, ...unchecked].map(({ id }) => id)];
      if (toCheck.length > 0) this.#health.check(toCheck);
      this.#streaming.clusterChanged();
      if (primary !== undefined) this.#promotion.primaryChanged();
    });
    // The watchdog leader may have reported the primary, or a failover that a local search would
    // end.
    const leaderIsFailingOver =
      detachedPrimary(this.state) && this.#options.peers?.leaderSince === undefined;
    if (this.state.primary === undefined && !leaderIsFailingOver) await this.#failover.search();
    if (this.#stop.signal.aborted) return;
    this.#streaming.start();
    this.#promotion.start();
    this.#lease.start();
    void this.#statsReaders.refresh();
    this.#health.check(this.state.nodes.map(({ id }) => id));
    await this.#streaming.verifier.start();
  }

  #runScript(command: string, limits: { readonly triesMax?: number } = {}): Promise<boolean> {
    const { deps, log } = this.#options;
    const timeoutMs = deps.config().failover_script_timeout * 1000;
    return runCommand(command, log, this.#stop.signal, { ...limits, timeoutMs });
  }

  /** Precedes a smart stop, which would otherwise leave the primary demoted and no standby promoted. */
  async finishSwitchover(): Promise<void> {
    await this.#failover.finishSwitchover();
    await this.#promotion.untilRepointed();
  }

  /**
   * For a smart stop: keeps finding the primary for the remaining clients. It neither promotes nor
   * saves node status, because the operator may be stopping the servers too.
   */
  observe(): void {
    this.#failover.isObserving = true;
    this.#mayBePromoting = this.state.primary === undefined;
    this.#promotion.stop();
    this.#controller.freezeStatus();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    this.#health.stop();
    this.#streaming.stop();
    this.#promotion.stop();
    this.#lease.stop();
    this.#reattacher.stop();
    this.#failover.stop();
  }

  /** Like `stop`, when another control plane takes over the status files. */
  retire(): void {
    this.#controller.freezeStatus();
    this.#lastPrimary.close();
    this.stop();
  }

  /** Precedes `start`, if a reload has already found the primary. */
  setPrimary(primary: NodeId | undefined): void {
    this.#controller.setPrimary(primary);
  }

  /** Withholds reads from the standbys until they are known to replicate the primary. */
  verifyStandbys(primary: NodeId | undefined): void {
    this.#streaming.verifier.requireAll(primary);
  }

  /** Runs the streaming replication check. */
  checkNow(): void {
    this.#streaming.checkNow();
  }

  /** Called after a reload that does not move the cluster, once `deps.config()` returns the new configuration. */
  reconfigured(cause = "configuration reload"): void {
    const { deps, log } = this.#options;
    const config = deps.config();
    const isStatic = config.cluster_source === "static";
    const replaced = isStatic
      ? this.#config.backends.filter((each) => isUsed(each) && hasMoved(each, config))
      : [];
    this.#config = config;
    for (const { id } of replaced) {
      const backend = config.backends[id];
      const change =
        backend && isUsed(backend) ? `has the new address ${serverOf(backend)}` : "is removed";
      log.write("LOG", `node ${id} ${change}`);
    }
    this.#controller.reconfigure(config.backends, cause, isStatic);
    for (const { id } of replaced) this.#streaming.onServerReplaced(id);
    this.#streaming.clusterChanged();
    this.#health.check(this.state.nodes.map(({ id }) => id));
  }

  /**
   * Drains a server that left the cluster, and resolves once no session uses it. A working primary
   * stays in use until it is replaced, as the source may merely have lost contact with it.
   */
  async removeNode(node: NodeId): Promise<void> {
    const isUsed = () => {
      const state = this.state.nodes[node];
      return state !== undefined && isLive(state);
    };
    const { signal } = this.#stop;
    while (this.state.primary === node && isUsed() && !signal.aborted)
      await sleep(SUCCESSOR_POLL_MS, signal);
    if (!isUsed() || signal.aborted) return;
    const cause = "cluster_source no longer lists the server";
    const { kind } = await this.detachNode(node, { gracefully: true, cause });
    if (kind !== "refused") return;
    if (this.state.primary === node) await this.removeNode(node);
    else await this.detachNode(node, { gracefully: false, cause });
  }

  /** Applies the leader and replication lags reported by Patroni. */
  onTopology(leader: NodeId | undefined, lags: ReadonlyMap<NodeId, number>): void {
    if (leader !== undefined && leader !== this.state.primary) this.#streaming.checkNow();
    if (this.#options.deps.config().sr_check_period > 0) return;
    for (const [node, delay] of lags) this.#controller.report(node, { delay, delayByTime: false });
  }

  excludeFromLoadBalancing(node: NodeId, noLoadBalance: boolean): void {
    this.#controller.report(node, { noLoadBalance });
  }

  setMayHaveDiverged(mayHaveDiverged: boolean): void {
    this.#controller.setMayHaveDiverged(mayHaveDiverged);
  }

  healthOf(node: NodeId): NodeHealth {
    return {
      stats: this.#health.statsOf(node),
      isReachable: this.#health.isReachable(node),
      locks: this.locks.reportOf(node),
    };
  }

  /** Whether this user can see other users' queries without being a superuser. */
  readsAllStats(user: string): boolean {
    return this.#statsReaders.includes(user);
  }

  // ---------------------------------------------------------------- session events

  connected(node: NodeId): void {
    this.#controller.connected(node);
  }

  checkPrimary(node: NodeId, serverId: string | undefined): Promise<string | undefined> {
    return this.#restarts.refusalOf(node, serverId);
  }

  reached(node: NodeId, { id: serverId, inRecovery, address }: ServerIdentity): void {
    this.#streaming.onServerReached({ node, serverId, inRecovery, address });
  }

  compareSettings(names: readonly string[]): void {
    this.#streaming.settings.addCustomSettings(names);
  }

  suspect(node: NodeId, why: string): void {
    this.#health.markUnreachable(node);
    this.#checkSoon(node);
    this.#detach(node, "connection failed", why);
  }

  /** No vote is needed, since only this pgpool saw the mismatched responses. */
  async disagreed(nodes: readonly NodeId[], why: string): Promise<AdminResult> {
    return await this.#failover.request({ kind: "detach", nodes, why }, { confirmed: true });
  }

  /**
   * A connection was lost. A shutdown, pg_terminate_backend and a single process crash look the
   * same, so the server is probed.
   */
  lost(node: NodeId, sign: DisconnectKind, why: string): void {
    const state = this.state.nodes[node];
    if (state === undefined || !isLive(state) || this.#stop.signal.aborted) return;
    const config = this.#options.deps.config();
    this.#checkSoon(node);
    if (node === this.state.primary) this.#streaming.checkNow();
    // In native replication all sessions wait until it is known whether the node is detached.
    const isReplicated = replicates(this.state);
    const triggersFailover =
      ((sign === "error" || (sign === "eof" && isReplicated)) &&
        config.failover_on_backend_error) ||
      (sign === "shutdown" && (config.failover_on_backend_shutdown || isReplicated));
    const allowed = config.backends[node]?.flag.allowToFailover !== false;
    if (triggersFailover && allowed) void this.#confirmFailure(node, why);
  }

  /** Checks the node immediately, rate-limited because many connections may close together. */
  #checkSoon(node: NodeId): void {
    void this.#reachability.onConnectionFailure(node);
    const now = this.#options.monotonicClock();
    if (now - (this.#recheckedAt.get(node) ?? Number.NEGATIVE_INFINITY) < RECHECK_MIN_MS) return;
    this.#recheckedAt.set(node, now);
    this.#health.check([node]);
  }

  async #confirmFailure(node: NodeId, why: string): Promise<void> {
    if (this.#suspected.has(node)) return;
    this.#suspected.add(node);
    try {
      const timeoutMs = this.#options.deps.addressOf(node).connectTimeoutMs;
      const { signal } = this.#stop;
      let result = await this.#probe(node, timeoutMs, signal);
      while (result.kind === "resource_error" && !signal.aborted) {
        await sleep(RESOURCE_RETRY_MS, signal);
        result = await this.#probe(node, timeoutMs, signal);
      }
      if (result.kind === "failed" && !signal.aborted) {
        this.#detach(node, "connection lost", `${why}; then: ${result.why}`);
      }
    } finally {
      this.#suspected.delete(node);
    }
  }

  #detach(
    node: NodeId,
    failure: string,
    why: string,
    switchover = node !== this.state.primary,
  ): void {
    const cause = `${failure}: ${why}`;
    void this.#failover.request({ kind: "detach", nodes: [node], why }, { switchover, cause });
  }

  /** A standby of another cluster at the primary's address is a failure, not a change of roles. */
  async #onPrimaryChange(change: PrimaryChange): Promise<void> {
    const { primary } = this.state;
    const mayBeForeign = change.primary === undefined && promotesInternally(this.#config);
    const isForeign =
      mayBeForeign &&
      primary !== undefined &&
      (await this.#promotion.isForeign(primary).catch(() => false));
    if (mayBeForeign && this.state.primary !== primary) return;
    if (!isForeign) await this.#failover.request({ kind: "succeed", ...change });
    else if (this.#isLeader) {
      const why = "its address leads to a standby of another cluster";
      await this.#failover.request({ kind: "detach", nodes: [primary], why }, { confirmed: true });
    }
  }

  /**
   * True if standalone or the watchdog leader. Only then does this pgpool run
   * follow_primary_command and detach false primaries.
   */
  get #isLeader(): boolean {
    return this.#options.peers?.isLeader ?? true;
  }

  // ---------------------------------------------------------------- watchdog requests

  /** Executes a request without a vote. */
  async execute(request: FailoverRequest, cause?: string): Promise<AdminResult> {
    return await this.#failover.request(request, { decided: true, cause });
  }

  /**
   * Votes again on each backend in quarantine, since other pgpools may have noticed the failure meanwhile.
   */
  async revote(): Promise<void> {
    const quarantined = this.state.nodes.filter(({ status }) => status === "quarantine");
    for (const { id } of quarantined)
      await this.#revoteOn(id, "it is in quarantine, and other pgpool nodes have lost it too");
  }

  async #revoteOn(node: NodeId, why: string): Promise<void> {
    const details = { isRevote: true, switchover: node !== this.state.quarantinedPrimary };
    await this.#failover.request({ kind: "detach", nodes: [node], why }, details);
  }

  // ---------------------------------------------------------------- admin commands

  async detachNode(
    node: NodeId,
    options: { readonly gracefully: boolean; readonly cause?: string },
  ): Promise<AdminResult> {
    const why = "requested by an administrator";
    const request = { kind: "detach", nodes: [node], why, byOperator: true } as const;
    return await this.#runAdminCommand(request, options.gracefully, options.cause);
  }

  async attachNode(node: NodeId, cause?: string): Promise<AdminResult> {
    const others = this.state.nodes.some((each) => isLive(each) && each.id !== node);
    if (replicates(this.state) && others) {
      const message = `node ${node} is attached without recovery and may be missing writes`;
      const hint = "Use pcp_recovery_node to resynchronize and attach it.";
      this.#options.log.write("WARNING", message, { hint });
    }
    if (this.state.primary === node) await this.#streaming.acceptPrimary(node);
    this.#streaming.allowAsPrimary(node);
    // A former primary with DISALLOW_TO_FAILOVER is still attached, so only the search remains.
    const target = this.state.nodes[node];
    const needsSearch = this.state.primary === undefined && target?.isSuperseded && isLive(target);
    if (needsSearch && (await this.#options.peers?.otherLeader()) === undefined) {
      await this.#failover.search();
      return { kind: "done" };
    }
    const result = await this.#runAdminCommand({ kind: "attach", node }, false, cause);
    // A script that repairs and attaches a standby must not fail because pgpool attached it first.
    const isAttached = result.kind === "refused" && result.why === REFUSALS.nothing_to_do;
    const config = this.#config;
    const reattaches =
      config.failover_method === "promote" || config.auto_failback || isFailoverExternal(config);
    return isAttached && reattaches ? { kind: "done" } : result;
  }

  async promoteNode(node: NodeId, options: PromoteOptions): Promise<AdminResult> {
    if (options.dryRun) return await this.#checkSwitchover(node, { dryRun: true });
    const { force = false, switchover } = options;
    const isBuiltin =
      this.state.primary !== undefined && isBuiltinSwitchover(node, this.state, this.#config);
    // Forcing a built-in switchover only accepts the loss of unlogged data.
    if (force && !(switchover && isBuiltin)) return await this.#forcePromotion(node, switchover);
    if (!switchover) return await this.#recordPromotion(node, options.gracefully);
    const checked = await this.#checkSwitchover(node, { dryRun: false, force });
    if (checked.kind === "refused") return checked;
    const { warnings = [] } = checked;
    for (const warning of warnings)
      this.#options.log.write("WARNING", `switchover to node ${node}: ${warning}`);
    const result = await this.#switchOver(node, options);
    if (result.kind === "done") return checked;
    if (warnings.length === 0) return result;
    // A switchover that fails after the restart has side effects too.
    const hint = "The log of this pgpool has warnings about this switchover.";
    return { ...result, detail: result.detail === undefined ? hint : `${result.detail} ${hint}` };
  }

  /** Pgpool-II records any node, as a script may promote it later. With built-in promotion, nothing would. */
  async #recordPromotion(node: NodeId, gracefully: boolean): Promise<AdminResult> {
    const request = { kind: "promote", node } as const;
    if (hasBuiltinSwitchover(this.state, this.#config)) {
      const why = this.#failover.refusalOf(request);
      if (why !== undefined) return { kind: "refused", why };
      const role = await this.#streaming.roleOf(node);
      if (role === "standby" || role === "streaming")
        return { kind: "refused", ...standbyRefusal(node) };
      if (role !== "primary") {
        const why = `cannot record node ${node} as the primary: could not query its server`;
        return {
          kind: "refused",
          why,
          detail: "Check that it is running and that sr_check_user can log in.",
        };
      }
    }
    return await this.#runAdminCommand(request, gracefully);
  }

  async #switchOver(
    node: NodeId,
    { gracefully, force = false }: PromoteOptions,
  ): Promise<AdminResult> {
    const isBuiltin = isBuiltinSwitchover(node, this.state, this.#config);
    const executed = await this.#runAdminCommand({ kind: "switchover", node, force }, gracefully);
    const result = executed.kind === "done" ? await this.#confirmSwitchover(node) : executed;
    return result.kind === "done" && isBuiltin ? await this.#confirmCommits(node) : result;
  }

  async #confirmCommits(primary: NodeId): Promise<AdminResult> {
    const failure = await this.#switchover.confirm(primary);
    if (failure === undefined) return { kind: "done" };
    const why = `node ${primary} is the primary, but commits may block: ${failure}`;
    const detail = "Check its pg_hba.conf and synchronous_standby_names, and the standbys' logs.";
    this.#options.log.write("WARNING", why, { detail });
    return { kind: "refused", why, detail };
  }

  async #checkSwitchover(
    to: NodeId,
    options: { readonly dryRun: boolean; readonly force?: boolean },
  ): Promise<AdminResult> {
    const request = { kind: "switchover", node: to } as const;
    const { primary: from } = this.state;
    const refusal = this.#failover.refusalOf(request) ?? (await this.#probeSwitchoverTarget(to));
    if (refusal !== undefined) return { kind: "refused", why: refusal };
    const result: AdminResult =
      from !== undefined && isBuiltinSwitchover(to, this.state, this.#config)
        ? await this.#switchover.check({ from, to }, options)
        : await this.#checkScriptSwitchover(from, to, options.dryRun);
    const why = staleReason(request, from, this.state.primary);
    return why === undefined ? result : { kind: "refused", why };
  }

  /** The transition checks again, but by then `gracefully` has made clients wait. */
  async #checkScriptSwitchover(
    from: NodeId | undefined,
    to: NodeId,
    dryRun: boolean,
  ): Promise<AdminResult> {
    const failure = from === undefined ? undefined : await this.#catchUp.check({ from, to });
    if (failure === undefined)
      return { kind: "done", warnings: dryRun ? [NOT_BUILTIN_WARNING] : [] };
    const why = `cannot switch over to node ${to}: ${failure}`;
    return { kind: "refused", why, detail: lagHint(to) };
  }

  /** Waits briefly, because a watchdog standby learns the new primary from the leader. */
  async #confirmSwitchover(node: NodeId): Promise<AdminResult> {
    const { signal } = this.#stop;
    let remainingMs = SWITCHOVER_CONFIRM_MS;
    while (this.state.primary !== node && remainingMs > 0 && !signal.aborted) {
      await sleep(SWITCHOVER_POLL_MS, signal);
      if (this.state.ongoing === undefined) remainingMs -= SWITCHOVER_POLL_MS;
    }
    const { primary } = this.state;
    if (primary === node) return { kind: "done" };
    const outcome =
      primary === undefined ? "there is no primary" : `node ${primary} is the primary`;
    if (hasBuiltinSwitchover(this.state, this.#config)) {
      const why = `switchover to node ${node} failed: ${outcome}`;
      return { kind: "refused", why, detail: "See the log of the leader pgpool." };
    }
    return {
      kind: "refused",
      why: `failover_command has not promoted node ${node}: ${outcome}`,
      detail:
        "See the pgpool log. Make sure that no promotion is in progress before reattaching the old primary.",
    };
  }

  /** Returns the reason for a refusal. The node's status may be stale, as health checks are optional. */
  async #probeSwitchoverTarget(node: NodeId): Promise<string | undefined> {
    const result = await this.#probe(node, SWITCHOVER_PROBE_MS, this.#stop.signal);
    if (result.kind === "succeeded") return undefined;
    return `cannot switch over to node ${node}, which is unreachable: ${result.why}`;
  }

  async #forcePromotion(node: NodeId, isSwitchover: boolean): Promise<AdminResult> {
    const leader = await this.#options.peers?.otherLeader();
    if (leader !== undefined)
      return { kind: "refused", why: `a forced promotion must run on the leader ${leader}` };
    // Without a primary, pgpool promotes by itself whenever it can, since the script may be what failed.
    const mayPromote =
      this.#config.failover_method === "promote" && this.state.primary === undefined;
    if (promoterOf(this.#config) === "script" && !mayPromote)
      return await this.#forceByScript(node, isSwitchover);
    // The lock keeps the automatic failover from promoting another standby meanwhile.
    const lock = await this.lockTransitions();
    const lost = this.state.lostPrimary;
    const why = await this.#promotion.force(node).finally(() => lock.release());
    if (why !== undefined) return { kind: "refused", why };
    this.#streaming.allowAsPrimary(node);
    const result = await this.execute({ kind: "find", lost }, OPERATOR_COMMAND);
    return this.state.primary === node ? { kind: "done" } : result;
  }

  async #forceByScript(node: NodeId, isSwitchover: boolean): Promise<AdminResult> {
    const { primary, lostPrimary, nodes } = this.state;
    const recorded = nodes.find((each) => !isLive(each) && this.#lastPrimary.recordOf(each));
    const former = primary ?? lostPrimary ?? recorded?.id;
    if (former === undefined)
      return { kind: "refused", why: `the last primary is unknown: promote node ${node} manually` };
    const why =
      (await this.#forceRefusal(isSwitchover)) ?? (await this.#probeSwitchoverTarget(node));
    if (why !== undefined) return { kind: "refused", why };
    const result = await this.#runAdminCommand({ kind: "force", node, former }, false);
    return result.kind === "done" ? await this.#confirmSwitchover(node) : result;
  }

  /** The operator accepts data loss, but only a switchover may replace a primary that still runs. */
  async #forceRefusal(isSwitchover: boolean): Promise<string | undefined> {
    const { primary, quarantinedPrimary, nodes } = this.state;
    if (!this.#isLeader) return "a forced promotion requires a watchdog leader with a quorum";
    if (primary !== undefined && isSwitchover) return undefined;
    const current = primary ?? quarantinedPrimary;
    if (current !== undefined)
      return `node ${current} is the primary: use a switchover, or stop and detach it`;
    const detached = nodes.filter(({ status }) => status === "down");
    const mayBePrimary = await Promise.all(detached.map(({ id }) => this.#mayBePrimary(id)));
    const running = detached[mayBePrimary.indexOf(true)];
    return running && `node ${running.id} is running as a primary: attach it or stop it`;
  }

  async #mayBePrimary(node: NodeId): Promise<boolean> {
    const role = this.#isSimulatedDown(node) ? undefined : await this.#streaming.roleOf(node);
    return role === "primary" || role === "reachable";
  }

  async lockTransitions(): Promise<TransitionLock> {
    return await this.#failover.lockTransitions();
  }

  async #runAdminCommand(
    request: FailoverRequest,
    gracefully: boolean,
    cause = OPERATOR_COMMAND,
  ): Promise<AdminResult> {
    const switchover = request.kind === "detach";
    const details = { confirmed: true, isAwaited: true, switchover, gracefully, cause };
    if (!gracefully) return await this.#failover.request(request, details);
    const refusal = this.#failover.refusalOf(request);
    if (refusal !== undefined) return { kind: "refused", why: refusal };
    const { primary } = this.state;
    const leaving =
      request.kind === "detach" ? request.nodes : primary === undefined ? [] : [primary];
    const { recovery_timeout: seconds } = this.#options.deps.config();
    // In native replication the nodes are detached before they are drained, because a node that has missed
    // a write must not be used again.
    const first = replicates(this.state) && (await this.#failover.request(request, details));
    if (first !== false && first.kind === "refused") return first;
    const drained = await this.#options.drain(leaving, seconds * 1000);
    try {
      if (first !== false) return first;
      const why = staleReason(request, primary, this.state.primary);
      if (why !== undefined) return { kind: "refused", why };
      // Shutdown also ends the wait, and the request is then refused with that reason.
      if (drained.empty || this.#stop.signal.aborted || this.#failover.isObserving)
        return await this.#failover.request(request, details);
      const detail = `after recovery_timeout (${seconds} seconds) the node was still in use`;
      return { kind: "refused", why: "timed out waiting for clients to disconnect", detail };
    } finally {
      drained.release();
    }
  }

  // ---------------------------------------------------------------- health

  #healthInput(id: NodeId): Omit<HealthInput, "now"> | undefined {
    const config = this.#options.deps.config();
    const node = this.state.nodes[id];
    const settings = config.backends[id];
    if (node === undefined || settings === undefined) return undefined;
    const { auto_failback, auto_failback_interval, health_check_retry_timeout } = config;
    const streams = node.replicationState === "streaming" && !this.#failover.busy;
    return {
      node: id,
      timeOfDay: this.#options.clock(),
      settings,
      status: node.status,
      allowToFailover: settings.flag.allowToFailover,
      mayRestore: !replicates(this.state),
      isLeaseExpired: this.#lease.isExpired(id),
      streamsAgain: auto_failback && this.state.mode === "streaming_replication" && streams,
      autoFailbackIntervalMs: auto_failback_interval * 1000,
      retryTimeoutMs: health_check_retry_timeout * 1000,
    };
  }

  /** For health_check_test: whether backend_down_request marks the node down. */
  #isSimulatedDown(node: NodeId): boolean {
    const { deps, downRequests } = this.#options;
    return deps.config().health_check_test && isDownInFile(downRequests(), node);
  }

  async #probe(node: NodeId, limitMs: number, signal: AbortSignal): Promise<ProbeResult> {
    const { deps } = this.#options;
    const config = deps.config();
    const backend = config.backends[node];
    if (this.#isSimulatedDown(node)) {
      return { kind: "failed", why: "requested by backend_down_request", timedOut: false };
    }
    // A starting server rejects a login without a user just as a running one does, which would
    // wrongly end a quarantine.
    const fallbackUser = this.state.nodes[node]?.status === "quarantine" ? "pgpool" : "";
    const login = {
      user: backend?.health_check_user || fallbackUser,
      password: backend?.health_check_password ?? "",
      database: backend?.health_check_database || "postgres",
      applicationName: `health_check${node}`,
      parameter: "health_check_user",
    };
    const address = deps.addressOf(node);
    try {
      await withBackend(deps, node, login, { timeoutMs: limitMs, signal }, async () => {});
      // A shared pool opens no connection until it needs one, so the node could remain `waiting`.
      if (config.pool_mode !== "session") this.connected(node);
      return { kind: "succeeded" };
    } catch (error) {
      // A failure of the previous address must not detach the new server.
      if (hasAddressChanged(deps, address)) return await this.#probe(node, limitMs, signal);
      const [failureKind, why] = [classifyFailure(error), reasonOf(error)];
      if (failureKind === "alive") return { kind: "succeeded", warning: why };
      if (failureKind === "unknown") return { kind: "resource_error", why };
      return { kind: "failed", why, timedOut: error instanceof ProbeTimeout };
    }
  }
}

/** Whether the file has the line `<id>\tdown`. */
function isDownInFile(text: string | undefined, node: NodeId): boolean {
  return (text ?? "").split("\n").some((line) => line.trim() === `${node}\tdown`);
}

/** Whether a node that is down has begun to stream, which auto_failback waits for. */
const streamsAgain = (before: BackendNode | undefined, now: BackendNode): boolean =>
  now.status === "down" &&
  now.replicationState === "streaming" &&
  before?.replicationState !== "streaming";

function after(ms: number, wake: () => void): () => void {
  const timer = setTimeout(wake, clampDelay(ms));
  return () => clearTimeout(timer);
}

function logOf(log: Log, pid: number, processName: string, applicationName: string): Log {
  return log.as({ processName, applicationName, pid });
}
