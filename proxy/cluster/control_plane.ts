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
} from "../../core/base/state.ts";
import { clampDelay } from "../../core/base/timer.ts";
import { fenceText } from "../../core/cluster/command_text.ts";
import type {
  ClusterControl,
  Drained,
  Hold,
  OrderResult,
  OtherPgpools,
  PromoteOptions,
} from "../../core/cluster/control.ts";
import type { FailoverRequest } from "../../core/cluster/failover_request.ts";
import type { HealthFacts, NodeHealth } from "../../core/cluster/health.ts";
import { whyOutdated } from "../../core/cluster/refusals.ts";
import { isFailoverExternal } from "../../core/config/external_failover.ts";
import {
  failingOf,
  type ProbeWorld,
  pause,
  reasonOf,
  TooSlow,
  withBackend,
} from "../backend/connection.ts";
import type { EngineControl, LossSign } from "../backend/engine_control.ts";
import { runCommand } from "./command.ts";
import { Controller, type StatusStore } from "./controller.ts";
import { Failover } from "./failover.ts";
import { HealthChecks, type TryResult } from "./health_check.ts";
import { StreamingCheck, srChecker } from "./probes.ts";
import { Promotion } from "./promotion.ts";
import { Returns } from "./returns.ts";
import { askStatsReaders, StatsReaders } from "./stats_readers.ts";

export type ControlPlaneOptions = {
  readonly world: ProbeWorld;
  readonly store: StatusStore;
  readonly log: Log;
  /** Wall clock, for display only. */
  readonly clock: Clock;
  /** In milliseconds. */
  readonly steadyClock: Clock;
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
  readonly otherPgpools?: OtherPgpools | undefined;
};

/** Minimum interval between health checks triggered by lost connections. */
const HURRY_MS = 250;
const STATS_READERS_MS = 5000;
/** How often to check whether a primary that leaves the cluster has a successor, in milliseconds. */
const LEAVE_MS = 500;
const LACK_MS = 1000;
const SWITCHOVER_PROBE_MS = 3000;
const SWITCHOVER_CONFIRM_MS = 3000;
const SWITCHOVER_POLL_MS = 100;

export class ControlPlane implements ClusterControl, EngineControl {
  readonly #options: ControlPlaneOptions;
  readonly #controller: Controller;
  readonly #failover: Failover;
  readonly #streaming: StreamingCheck;
  readonly #health: HealthChecks;
  readonly #promotion: Promotion;
  readonly #returns: Returns;
  readonly #statsReaders: StatsReaders;
  readonly #stop = new AbortController();
  /** Nodes that are checked after a lost connection. */
  readonly #suspected = new Set<NodeId>();
  readonly #hurriedAt = new Map<NodeId, number>();

  constructor(options: ControlPlaneOptions) {
    this.#options = options;
    const { world, log, clock: timeOfDay, steadyClock: clock, pid, store, otherPgpools } = options;
    const config = world.config();
    const { backends, backend_clustering_mode: mode } = config;
    const areAwaited = isFailoverExternal(config);
    this.#controller = new Controller({ mode, backends, store, areAwaited, log, clock: timeOfDay });
    const controller = this.#controller;
    this.#streaming = new StreamingCheck({
      world: { ...world, log: logOf(log, pid, "WORKER", "sr_check_worker") },
      controller,
      mayJudge: () =>
        !this.#failover.busy && !this.#failover.following && otherPgpools?.isFollowing !== true,
      learnStatsReaders: (users) => this.#statsReaders.learn(users),
      succeed: (succession) => void this.#failover.request({ kind: "succeed", ...succession }),
      detachIneligible: (node, why) => {
        if (!this.#leads) return;
        log.write("WARNING", `detaching node ${node}: ${why}`, {
          hint: "Check its address, or rebuild it as a standby of the current primary.",
        });
        const request = { kind: "detach", nodes: [node], why } as const;
        void this.#failover.request(request, { confirmed: true, switchover: true });
      },
      detachFalse: (node) => {
        if (!this.#leads) return;
        const why = "it calls itself the primary, and is not";
        const request = { kind: "detach", nodes: [node], why } as const;
        void this.#failover.request(request, { confirmed: true, switchover: true });
      },
    });
    this.#promotion = new Promotion({
      world,
      state: () => controller.state,
      log,
      hasWatchdog: config.use_watchdog,
      attach: (node, asBefore) => {
        const request = { kind: "attach", node, asBefore } as const;
        void this.#failover.request(request, { confirmed: true });
      },
      // No retries, since the old primary must be probed again before another attempt.
      fence: (lost, heir) =>
        runCommand(fenceText(world.config(), lost, heir), log, this.#stop.signal, 1),
    });
    this.#failover = new Failover({
      controller,
      rules: world.config,
      log,
      pid,
      findPrimary: () => this.#streaming.findPrimary(),
      findSuccessor: (lost) => this.#streaming.findSuccessor(lost),
      isBack: async (node) => {
        const answer = this.#isSaidDown(node) ? undefined : await this.#streaming.answerOf(node);
        return answer === "primary" || answer === "there";
      },
      elect: async (lost) => (this.#leads ? await this.#promotion.elect(lost) : undefined),
      run: async (text) => void (await runCommand(text, log, this.#stop.signal)),
      pause,
      clock,
      judge: async (request, details) => (await otherPgpools?.judge(request, details)) ?? "proceed",
      leaderSince: () => otherPgpools?.leaderSince,
      follow: async (begins) => await otherPgpools?.follow(begins),
      awaitOthers: async () => await otherPgpools?.awaitOthers(),
    });
    const healthLog = logOf(log, pid, "HEALTH_CHECK", "health_check");
    this.#health = new HealthChecks({
      factsOf: (node) => this.#healthFacts(node),
      clock,
      after,
      log: healthLog,
      attempt: (node, timeoutMs, signal) => this.#attempt(node, timeoutMs, signal),
      detach: (node, why, switchover) => this.#detach(node, why, switchover),
      attach: (node, restore) => {
        // the node may have missed a write, so an operator has to decide
        if (restore && replicates(this.state)) return;
        const request = { kind: restore ? "restore" : "attach", node } as const;
        void this.#failover.request(request, { confirmed: true });
      },
    });
    this.#returns = new Returns({
      state: () => controller.state,
      mayAct: () =>
        this.#leads && controller.state.ongoing === undefined && !this.#failover.following,
      promoter: () => {
        const { failover_command, failover_method } = world.config();
        if (failover_command !== "") return "command";
        const isWatched = failover_method === "promote" && this.state.lostPrimary !== undefined;
        return isWatched ? "pgpool" : "nobody";
      },
      ask: async (node) => {
        const answer = this.#isSaidDown(node) ? undefined : await this.#streaming.answerOf(node);
        return answer === "primary" && this.#streaming.whyIneligible(node) ? undefined : answer;
      },
      lineages: () => this.#streaming.lineages,
      attach: (node, asBefore) =>
        this.#failover.request({ kind: "attach", node, asBefore }, { confirmed: true }),
      clock,
      after,
      log,
    });
    this.subscribe((state) => this.#returns.clusterChanged(state));
    this.#statsReaders = new StatsReaders({
      whomToAsk: () => primaryOrMain(this.state),
      ask: (node) => {
        const limit = { limitMs: STATS_READERS_MS, signal: this.#stop.signal };
        return withBackend(world, node, srChecker(world.config()), limit, askStatsReaders);
      },
      clock,
    });
  }

  get state(): ClusterState {
    return this.#controller.state;
  }

  get isFailingOver(): boolean {
    return this.#failover.isUnderWay;
  }

  /** Called with every subsequent snapshot. */
  subscribe(subscriber: (state: ClusterState) => void): void {
    this.#controller.subscribe(subscriber);
  }

  /** Reads pgpool_status, or discards it. Call this before `start`. */
  recall(discard: boolean): void {
    this.#controller.recall(discard);
  }

  /** Resolves after the first search for the primary. The search and the checks continue. */
  async start(): Promise<void> {
    let before = this.state;
    this.subscribe((state) => {
      const { joined, primary } = changeOf(before, state);
      const streaming = state.nodes.filter((node) => streamsAgain(before.nodes[node.id], node));
      const { backends } = this.#options.world.config();
      const unchecked = state.nodes.filter(
        ({ id, status }) =>
          status === "quarantine" &&
          before.nodes[id]?.status !== status &&
          backends[id]?.health_check_period === 0,
      );
      before = state;
      const due = [...joined, ...[...streaming, ...unchecked].map(({ id }) => id)];
      if (due.length > 0) this.#health.check(due);
      this.#streaming.clusterChanged();
      if (!this.#leads) return;
      this.#promotion.joined(joined);
      if (primary !== undefined) this.#promotion.primaryChanged();
    });
    // The watchdog leader may have reported the primary, or a failover that a local search would
    // end.
    const isLed =
      detachedPrimary(this.state) && this.#options.otherPgpools?.leaderSince === undefined;
    if (this.state.primary === undefined && !isLed) await this.#failover.search();
    if (this.#stop.signal.aborted) return;
    this.#streaming.start();
    this.#promotion.start();
    void this.#statsReaders.refresh();
    this.#health.check(this.state.nodes.map(({ id }) => id));
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    this.#health.stop();
    this.#streaming.stop();
    this.#promotion.stop();
    this.#returns.stop();
    this.#failover.stop();
  }

  /** Called after a reload, once `deps.config()` returns the new configuration. */
  reconfigured(): void {
    this.#controller.reconfigure(this.#options.world.config().backends);
    this.#streaming.clusterChanged();
    this.#health.check(this.state.nodes.map(({ id }) => id));
  }

  /**
   * Drains a server that left the cluster, and resolves once no session uses it. A working primary
   * stays in use until it is replaced, as the source may merely have lost contact with it.
   */
  async leave(node: NodeId): Promise<void> {
    const isUsed = () => {
      const state = this.state.nodes[node];
      return state !== undefined && isLive(state);
    };
    const { signal } = this.#stop;
    while (this.state.primary === node && isUsed() && !signal.aborted)
      await pause(LEAVE_MS, signal);
    if (!isUsed() || signal.aborted) return;
    const { kind } = await this.detachNode(node, { gracefully: true });
    if (kind !== "refused") return;
    if (this.state.primary === node) await this.leave(node);
    else await this.detachNode(node, { gracefully: false });
  }

  /** Applies the leader and replication lags reported by Patroni. */
  heard(leader: NodeId | undefined, lags: ReadonlyMap<NodeId, number>): void {
    if (leader !== undefined && leader !== this.state.primary) this.#streaming.look();
    if (this.#options.world.config().sr_check_period > 0) return;
    for (const [node, delay] of lags) this.#controller.report(node, { delay, delayByTime: false });
  }

  excludeFromLoadBalancing(node: NodeId, noLoadBalance: boolean): void {
    this.#controller.report(node, { noLoadBalance });
  }

  healthOf(node: NodeId): NodeHealth {
    return { stats: this.#health.statsOf(node), answers: this.#health.answers(node) };
  }

  /** Whether this user can see other users' queries without being a superuser. */
  readsAllStats(user: string): boolean {
    return this.#statsReaders.includes(user);
  }

  // ---------------------------------------------------------------- session events

  connected(node: NodeId): void {
    this.#controller.connected(node);
  }

  suspect(node: NodeId, why: string): void {
    this.#health.refuted(node);
    this.#checkSoon(node);
    this.#detach(node, why);
  }

  /** No vote is needed, since only this pgpool saw the mismatched responses. */
  async disagreed(nodes: readonly NodeId[], why: string): Promise<OrderResult> {
    return await this.#failover.request({ kind: "detach", nodes, why }, { confirmed: true });
  }

  /**
   * A connection was lost. A shutdown, pg_terminate_backend and a single process crash look the
   * same, so the server is probed.
   */
  lost(node: NodeId, sign: LossSign, why: string): void {
    const state = this.state.nodes[node];
    if (state === undefined || !isLive(state) || this.#stop.signal.aborted) return;
    const config = this.#options.world.config();
    this.#checkSoon(node);
    if (node === this.state.primary) this.#streaming.look();
    // In native replication all sessions wait until it is known whether the node is detached.
    const all = replicates(this.state);
    const grave =
      ((sign === "error" || (sign === "eof" && all)) && config.failover_on_backend_error) ||
      (sign === "shutdown" && (config.failover_on_backend_shutdown || all));
    const allowed = config.backends[node]?.flag.allowToFailover !== false;
    if (grave && allowed) void this.#lookInto(node, why);
  }

  /** Checks the node immediately, rate-limited because many connections may close together. */
  #checkSoon(node: NodeId): void {
    const now = this.#options.steadyClock();
    if (now - (this.#hurriedAt.get(node) ?? Number.NEGATIVE_INFINITY) < HURRY_MS) return;
    this.#hurriedAt.set(node, now);
    this.#health.check([node]);
  }

  async #lookInto(node: NodeId, why: string): Promise<void> {
    if (this.#suspected.has(node)) return;
    this.#suspected.add(node);
    try {
      const timeoutMs = this.#options.world.addressOf(node).connectTimeoutMs;
      const { signal } = this.#stop;
      let result = await this.#attempt(node, timeoutMs, signal);
      while (result.kind === "lacking" && !signal.aborted) {
        await pause(LACK_MS, signal);
        result = await this.#attempt(node, timeoutMs, signal);
      }
      if (result.kind === "failed" && !signal.aborted) {
        this.#detach(node, `${why}; then: ${result.why}`);
      }
    } finally {
      this.#suspected.delete(node);
    }
  }

  #detach(node: NodeId, why: string, switchover = node !== this.state.primary): void {
    void this.#failover.request({ kind: "detach", nodes: [node], why }, { switchover });
  }

  /**
   * True if standalone or the watchdog leader. Only then does this pgpool run
   * follow_primary_command and detach false primaries.
   */
  get #leads(): boolean {
    return this.#options.otherPgpools?.isLeader ?? true;
  }

  // ---------------------------------------------------------------- watchdog requests

  /** Executes a request without a vote. */
  async carryOut(request: FailoverRequest): Promise<OrderResult> {
    return await this.#failover.request(request, { decided: true });
  }

  /**
   * Votes again on each backend in quarantine, since other pgpools may have noticed the failure meanwhile.
   */
  async voteAgain(): Promise<void> {
    const quarantined = this.state.nodes.filter(({ status }) => status === "quarantine");
    for (const { id } of quarantined) {
      const why = "it is in quarantine, and other pgpool nodes have lost it too";
      const details = { again: true, switchover: id !== this.state.quarantinedPrimary };
      await this.#failover.request({ kind: "detach", nodes: [id], why }, details);
    }
  }

  // ---------------------------------------------------------------- admin commands

  async detachNode(node: NodeId, options: { readonly gracefully: boolean }): Promise<OrderResult> {
    const why = "by order of an operator";
    const request = { kind: "detach", nodes: [node], why, byOperator: true } as const;
    return await this.#order(request, options.gracefully);
  }

  async attachNode(node: NodeId): Promise<OrderResult> {
    const others = this.state.nodes.some((each) => isLive(each) && each.id !== node);
    if (replicates(this.state) && others) {
      const message = `node ${node} is attached as it is: what was written without it, it does not have`;
      const hint = "pcp_recovery_node makes it the same as the others, and attaches it";
      this.#options.log.write("WARNING", message, { hint });
    }
    this.#streaming.allowAsPrimary(node);
    return await this.#order({ kind: "attach", node }, false);
  }

  async promoteNode(node: NodeId, options: PromoteOptions): Promise<OrderResult> {
    if (!options.switchover)
      return await this.#order({ kind: "promote", node }, options.gracefully);
    const request = { kind: "switchover", node } as const;
    const { primary } = this.state;
    const why =
      this.#failover.refusalOf(request) ??
      (await this.#probeSwitchoverTarget(node)) ??
      whyOutdated(request, primary, this.state.primary);
    if (why !== undefined) return { kind: "refused", why };
    const result = await this.#order(request, options.gracefully);
    return result.kind === "done" ? await this.#confirmSwitchover(node) : result;
  }

  /** Waits briefly, because a watchdog standby learns the new primary from the leader. */
  async #confirmSwitchover(node: NodeId): Promise<OrderResult> {
    const { signal } = this.#stop;
    let remainingMs = SWITCHOVER_CONFIRM_MS;
    while (this.state.primary !== node && remainingMs > 0 && !signal.aborted) {
      await pause(SWITCHOVER_POLL_MS, signal);
      if (this.state.ongoing === undefined) remainingMs -= SWITCHOVER_POLL_MS;
    }
    const { primary } = this.state;
    if (primary === node) return { kind: "done" };
    const outcome =
      primary === undefined ? "there is no primary" : `node ${primary} is the primary`;
    return {
      kind: "refused",
      why: `failover_command has not promoted node ${node}: ${outcome}`,
      detail:
        "See the pgpool log. Make sure that no promotion is in progress before reattaching the old primary.",
    };
  }

  /** Returns the reason for a refusal. The node's status may be stale, as health checks are optional. */
  async #probeSwitchoverTarget(node: NodeId): Promise<string | undefined> {
    const result = await this.#attempt(node, SWITCHOVER_PROBE_MS, this.#stop.signal);
    if (result.kind === "answered") return undefined;
    return `cannot switch over to node ${node}, which is unreachable: ${result.why}`;
  }

  async hold(): Promise<Hold> {
    return await this.#failover.hold();
  }

  async #order(request: FailoverRequest, gracefully: boolean): Promise<OrderResult> {
    const switchover = request.kind === "detach";
    const details = { confirmed: true, isAwaited: true, switchover, gracefully };
    if (!gracefully) return await this.#failover.request(request, details);
    const refusal = this.#failover.refusalOf(request);
    if (refusal !== undefined) return { kind: "refused", why: refusal };
    const { primary } = this.state;
    const leaving =
      request.kind === "detach" ? request.nodes : primary === undefined ? [] : [primary];
    const { recovery_timeout: seconds } = this.#options.world.config();
    // In native replication the nodes are detached before they are drained, because a node that has missed
    // a write must not be used again.
    const first = replicates(this.state) && (await this.#failover.request(request, details));
    if (first !== false && first.kind === "refused") return first;
    const drained = await this.#options.drain(leaving, seconds * 1000);
    try {
      if (first !== false) return first;
      const why = whyOutdated(request, primary, this.state.primary);
      if (why !== undefined) return { kind: "refused", why };
      // Shutdown also ends the wait, and the request is then refused with that reason.
      if (drained.empty || this.#stop.signal.aborted)
        return await this.#failover.request(request, details);
      const detail = `after recovery_timeout (${seconds} seconds) the node was still in use`;
      return { kind: "refused", why: "clients did not leave in time", detail };
    } finally {
      drained.release();
    }
  }

  // ---------------------------------------------------------------- health

  #healthFacts(id: NodeId): Omit<HealthFacts, "now"> | undefined {
    const config = this.#options.world.config();
    const node = this.state.nodes[id];
    const settings = config.backends[id];
    if (node === undefined || settings === undefined) return undefined;
    const { auto_failback, auto_failback_interval } = config;
    const streams = node.replicationState === "streaming" && !this.#failover.busy;
    return {
      node: id,
      timeOfDay: this.#options.clock(),
      settings,
      status: node.status,
      allowToFailover: settings.flag.allowToFailover,
      mayRestore: !replicates(this.state),
      streamsAgain: auto_failback && this.state.mode === "streaming_replication" && streams,
      autoFailbackIntervalMs: auto_failback_interval * 1000,
    };
  }

  /** For health_check_test: whether backend_down_request marks the node down. */
  #isSaidDown(node: NodeId): boolean {
    const { world, downRequests } = this.#options;
    return world.config().health_check_test && isDownInFile(downRequests(), node);
  }

  async #attempt(node: NodeId, limitMs: number, signal: AbortSignal): Promise<TryResult> {
    const { world } = this.#options;
    const config = world.config();
    const backend = config.backends[node];
    if (this.#isSaidDown(node)) {
      return { kind: "failed", why: "backend_down_request says so", timedOut: false };
    }
    // A starting server rejects a login without a user just as a running one does, which would
    // wrongly end a quarantine.
    const anyUser = this.state.nodes[node]?.status === "quarantine" ? "pgpool" : "";
    const asker = {
      user: backend?.health_check_user || anyUser,
      password: backend?.health_check_password ?? "",
      database: backend?.health_check_database || "postgres",
      applicationName: `health_check${node}`,
      parameter: "health_check_user",
    };
    try {
      await withBackend(world, node, asker, { limitMs, signal }, async () => {});
      return { kind: "answered" };
    } catch (error) {
      const [failing, why] = [failingOf(error), reasonOf(error)];
      if (failing === "alive") return { kind: "answered", complaint: why };
      if (failing === "unseen") return { kind: "lacking", why };
      return { kind: "failed", why, timedOut: error instanceof TooSlow };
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
