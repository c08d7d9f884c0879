/**
 * Executes built-in failover (failover_method = promote). When the primary is lost, probes the
 * standbys, fences the primary, promotes a standby with pg_promote() and repoints the others.
 * core/failover/promotion/promotion.ts makes the decisions.
 */

import { setTimeout as delay } from "node:timers/promises";
import { BackendRefused } from "../../../core/auth/client.ts";
import type { Log } from "../../../core/base/ports.ts";
import {
  type BackendNode,
  type ClusterState,
  isLive,
  type NodeId,
} from "../../../core/base/state.ts";
import {
  isShutdownMessage,
  nodesNeedingRestartpoint,
} from "../../../core/failover/primary/primary_shutdown.ts";
import {
  decidePromotion,
  forcedPromotionRefusal,
} from "../../../core/failover/promotion/promotion.ts";
import type {
  Fence,
  OldPrimary,
  OtherPrimary,
  PromotionInput,
  StandbyReport,
} from "../../../core/failover/promotion/promotion_input.ts";
import {
  restartGraceMs,
  STUCK_PROMOTION_HINT,
} from "../../../core/failover/promotion/promotion_limits.ts";
import {
  failedPrimary,
  recordedPrimaryInfo,
} from "../../../core/failover/promotion/promotion_startup.ts";
import { ReplayProgress } from "../../../core/failover/replication/stuck_replay.ts";
import type { RecordStore } from "../../../core/failover/synchronous/record_store.ts";
import { isUnfenced } from "../../../core/failover/synchronous/synchronous_fencing.ts";
import type { LostPrimary } from "../../../core/failover/transitions/failover.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import {
  classifyFailure,
  isSerializableStandby,
  type ProbeDeps,
  reasonOf,
  sleep,
  withBackend,
} from "../../server/connection.ts";
import { MonitorConnections } from "../../server/monitor_connections.ts";
import { acceptsWrites } from "../../server/server_probes.ts";
import type { LastPrimary } from "../primary/last_primary.ts";
import { PRIMARY_LEASE_MS } from "../primary/primary_lease.ts";
import { PrimaryMonitor } from "../primary/primary_monitor.ts";
import { LoginMonitor } from "../replication/login_monitor.ts";
import { Reconciler } from "../replication/reconciler.ts";
import { createSlot, disconnect } from "../replication/standby_config.ts";
import { backendAt } from "../servers/backend_lookup.ts";
import { recordLosslessFailover } from "../synchronous/lossless_failovers.ts";
import { SynchronousStandbys } from "../synchronous/synchronous_standbys.ts";
import {
  promotionLogin,
  reportOf,
  type ServerAccess,
  type ServerReport,
  type WithNode,
} from "./promotion_queries.ts";
import { detectStuckRestore, hasPendingPromotion, unblockReplay } from "./promotion_replay.ts";
import { terminateIdleSenders, terminateIdleSendersUntil } from "./wal_senders.ts";

export type PromotionPorts = {
  readonly deps: ProbeDeps;
  readonly state: () => ClusterState;
  readonly log: Log;
  readonly lastPrimary: LastPrimary;
  readonly synchronousStore: RecordStore;
  /** See `StreamingCheck.verifyPrimary`. */
  readonly verifyPrimary: (node: NodeId) => Promise<boolean>;
  /** For a writable server. Rejects if it cannot be checked. */
  readonly lacksCommits: (node: NodeId) => Promise<boolean>;
  /** See `StreamingCheck.isRefused`. */
  readonly isRefused: (node: NodeId) => Promise<boolean>;
  /** With a watchdog all pgpools share the node statuses, and only the leader promotes. */
  readonly hasWatchdog: boolean;
  readonly isLeader: () => boolean;
  /** Identifies the leader term. */
  readonly leaderSince: () => number | undefined;
  /** Queues the failover of a primary that is already detached. */
  readonly resume: (lost: NodeId) => void;
  /** Queues an attach request. `asBefore`: the node is the lost primary. */
  readonly attach: (node: NodeId, asBefore: boolean) => void;
  readonly reportWaitReason: (why: string | undefined) => void;
  readonly reportWalHang: (node: NodeId, isHung: boolean) => void;
  /** Runs fence_command for the lost primary and its successor; true when it has succeeded. */
  readonly fence: (lost: NodeId, nextPrimary: NodeId) => Promise<boolean>;
};

/** How often the primary is sampled. */
const REFRESH_INTERVAL_MS = 1000;
const QUERY_TIMEOUT_MS = 3000;
/** Timeout for pg_promote(). */
const PROMOTE_SECONDS = 60;
/** A promotion that takes longer is reported, and prepared for replacement. */
const SLOW_PROMOTION_MS = 5000;
/** Lets the server's processes handle a reload. */
const RELOAD_MS = 200;
/** Retry policy when a promotion is likely to become possible soon. */
const FAST_RETRY_MS = 20;
const FAST_RETRIES = 100;
/** How long a promotion waits for a WAL receiver that the fence does not depend on. */
const RECEIVER_EXIT_MS = 1000;
const REPLAY_POLL_MS = 50;
const PROMOTE_POLL_MS = 5;
const UNBLOCK_INTERVAL_MS = 200;
/** How long a contested promotion is deferred, so that another pgpool's promotion becomes visible. */
const CONTESTED_MS = 3000;
/** Time for another pgpool to close its connections after its lease expires. */
const LEASE_MARGIN_MS = 500;
/** A server that `rejoin --before-start` admitted just before the fence listens within this time. */
const START_WINDOW_MS = 3000;
const CANNOT_CONNECT_NOW = "57P03";
const FORCE_HINT =
  'To accept the risk, stop the old primary and run "pgpool pcp promote_node --force".';

export class Promotion {
  readonly #ports: PromotionPorts;
  readonly connections: MonitorConnections;
  readonly #stop = new AbortController();
  readonly #servers: ServerAccess;
  readonly #monitor: PrimaryMonitor;
  readonly #reconciler: Reconciler;
  readonly #synchronous: SynchronousStandbys;
  #timer: ReturnType<typeof setTimeout> | undefined;
  #refreshing = false;
  #refreshAgain = false;
  /** The node that pg_promote() was called on, while its result is unknown. */
  #promoting: NodeId | undefined;
  /** The pending promotion whose commits are blocked. Another leader may unblock them. */
  #blocked: { readonly node: NodeId; readonly leaderSince: number | undefined } | undefined;
  /** The lost primary that fence_command has shut down, while it has no successor. */
  #fenced: NodeId | undefined;
  /** The leader term in which this pgpool began the current synchronous fence. */
  #fenceTerm: number | undefined;
  #hasSeenPrimary = false;
  /** Whether this process has worked on the current failover. */
  #hasElected = false;
  #replay = new ReplayProgress();
  #lastWaitReason = "";
  #repointing = Promise.resolve();

  constructor(ports: PromotionPorts) {
    this.#ports = ports;
    this.connections = new MonitorConnections(ports.deps, promotionLogin, this.#stop.signal);
    const limit = { timeoutMs: QUERY_TIMEOUT_MS, signal: this.#stop.signal };
    const servers: ServerAccess = {
      config: ports.deps.config,
      state: ports.state,
      log: ports.log,
      signal: this.#stop.signal,
      withNode: (node, run) => this.#withNode(node, run),
      monitor: (node, run) => this.connections.query(node, limit, run),
    };
    this.#servers = servers;
    this.#monitor = new PrimaryMonitor(
      servers,
      ports.lastPrimary,
      ports.verifyPrimary,
      ports.reportWalHang,
    );
    this.#synchronous = new SynchronousStandbys(servers, ports.synchronousStore);
    const logins = new LoginMonitor(ports.deps, this.#stop.signal);
    this.#reconciler = new Reconciler(servers, this.#synchronous, logins, ports.isRefused);
  }

  start(): void {
    void this.#refresh();
  }

  stop(): void {
    this.#stop.abort(new Error("stopping"));
    clearTimeout(this.#timer);
  }

  /**
   * Tries once to promote a standby. Undefined when that is not safe or has failed; the reason is logged.
   */
  async elect(lost: LostPrimary): Promise<NodeId | undefined> {
    let mayDefer = !this.#ports.hasWatchdog;
    let mayHaveLeases = this.#ports.hasWatchdog;
    let mayBeBooting = this.#isStartup;
    // A fenced primary is not probed again, which would cost another timeout.
    let fencedState: OldPrimary | undefined;
    const disconnectErrors = new Map<NodeId, string>();
    const isRestoreStuck = new Map<NodeId, boolean>();
    let waitingSince: number | undefined;
    this.#hasElected = true;
    for (let tries = 1; ; tries++) {
      const { input: synchronous, setSuccessor } = await this.#synchronous.readForPromotion();
      const observed = await this.#collectInput(lost, fencedState);
      const stuck = await this.#findStuck(observed.standbys, synchronous !== undefined);
      const input = {
        ...observed,
        synchronous,
        standbys: observed.standbys.map((each) => ({
          ...each,
          ...(stuck.includes(each.node) && { isDelayed: true }),
          configError: each.configError ?? disconnectErrors.get(each.node),
          isRestoreStuck: isRestoreStuck.get(each.node),
        })),
        hasWaitedForReceivers:
          waitingSince !== undefined && performance.now() - waitingSince >= RECEIVER_EXIT_MS,
      };
      const decision = decidePromotion(input);
      if (this.#stop.signal.aborted || !this.#ports.isLeader()) return undefined;
      // A primary that an operator detached kept running without being sampled.
      if (input.oldPrimary.kind === "refused" && lost.mayReturn)
        this.#monitor.markStopped(lost.node);
      const hasFence = input.standbys.some(({ fencedPrimary }) => fencedPrimary === lost.node);
      const { oldPrimary } = input;
      // The WAL senders of another cluster must be left alone.
      const lacksCommits =
        oldPrimary.kind === "refused" && oldPrimary.lacksCommits && !oldPrimary.isForeign;
      switch (decision.kind) {
        case "return":
          this.#ports.log.write("LOG", `the primary is reachable again: node ${lost.node}`);
          this.#fenced = undefined;
          this.#ports.attach(lost.node, true);
          return undefined;
        case "attach":
          this.#ports.log.write("LOG", `attaching node ${decision.node} for failover`, {
            detail: decision.why,
          });
          this.#ports.attach(decision.node, false);
          return undefined;
        case "fence":
          if (!(await this.#ports.fence(lost.node, decision.node))) {
            this.#logWaitReason(`fence_command did not succeed for node ${lost.node}`);
            return undefined;
          }
          this.#fenced = lost.node;
          continue; // probe the standbys again, since they may have received more WAL
        case "disconnect":
          if (!hasFence) this.#fenceTerm = this.#ports.leaderSince();
          await this.#disconnect(decision.nodes, lost.node, disconnectErrors);
          if (input.oldPrimary.kind === "unclear") fencedState = input.oldPrimary;
          continue;
        case "unblock":
          await this.#reconciler.unblock(decision.nodes);
          if (tries >= FAST_RETRIES) return undefined;
          await sleep(FAST_RETRY_MS, this.#stop.signal);
          continue;
        case "promote": {
          const { node } = decision;
          if (input.standbys.length > 1 && this.#replay.isUndetermined(node)) {
            await sleep(REPLAY_POLL_MS, this.#stop.signal);
            continue;
          }
          const isRestoring = input.standbys.some((each) => each.node === node && each.isRestoring);
          // Only the record of synchronous_mode allows another choice.
          if (isRestoring && synchronous !== undefined && !isRestoreStuck.has(node)) {
            isRestoreStuck.set(node, await this.#detectStuckRestore(node));
            continue;
          }
          if (decision.mayServeReads && mayHaveLeases) {
            mayHaveLeases = false;
            await sleep(PRIMARY_LEASE_MS + LEASE_MARGIN_MS, this.#stop.signal);
            continue;
          }
          if (hasFence && mayBeBooting) {
            mayBeBooting = false;
            fencedState = undefined;
            await sleep(START_WINDOW_MS, this.#stop.signal);
            continue;
          }
          if (decision.isContested && mayDefer) {
            mayDefer = false;
            await sleep(CONTESTED_MS, this.#stop.signal);
            continue;
          }
          this.#lastWaitReason = "";
          for (const each of stuck)
            this.#ports.log.write("WARNING", `WAL replay is stuck on node ${each}`);
          const promoted = this.promote(node, decision.why, setSuccessor);
          if (lacksCommits) {
            const repointed = promoted.then(() => this.untilRepointed());
            void terminateIdleSendersUntil(this.#servers, lost.node, repointed);
          }
          if ((await promoted) === undefined) return undefined;
          void recordLosslessFailover(this.#servers, input, node);
          return node;
        }
        case "wait":
          if (decision.soon && tries < FAST_RETRIES) {
            if (lacksCommits) await terminateIdleSenders(this.#servers, lost.node);
            waitingSince ??= performance.now();
            await sleep(FAST_RETRY_MS, this.#stop.signal);
            continue;
          }
          this.#logWaitReason(decision.why);
          await this.#createRestartpoints(nodesNeedingRestartpoint(input));
          return undefined;
      }
    }
  }

  /** Promotes the operator's choice. Returns the reason if that is refused or fails. */
  async force(node: NodeId): Promise<string | undefined> {
    const { primary, quarantinedPrimary, nodes } = this.#ports.state();
    const current = primary ?? quarantinedPrimary;
    if (!this.#isEnabled)
      return "a forced promotion requires failover_method = promote, or failover_command";
    if (!this.#ports.isLeader())
      return "a forced promotion requires a watchdog leader with a quorum";
    if (current !== undefined)
      return `node ${current} is the primary: use a switchover, or stop and detach it`;
    if (!nodes.some((each) => each.id === node && isLive(each)))
      return `node ${node} is not attached`;
    const servers = nodes.filter(({ port }) => port !== 0);
    const reports = await this.#reportsOf(servers, servers);
    const refusal = forcedPromotionRefusal(node, reports, this.#promoting);
    if (refusal !== undefined) return refusal;
    const promoted = await this.promote(node, "forced by an administrator");
    return promoted === undefined
      ? `could not promote node ${node}: see the pgpool log`
      : undefined;
  }

  /** Whether another pgpool could fence this primary by disconnecting its standbys. */
  mayBeFenced(primary: NodeId): boolean {
    const { deps, isLeader } = this.#ports;
    const isSynchronous = this.#monitor.reportOf(primary)?.synchronousSince !== undefined;
    return this.#isEnabled && deps.config().synchronous_fencing && isSynchronous && !isLeader();
  }

  /** Asks the standbys whether the primary is unfenced. Does not wait for more of them than needed. */
  async confirmUnfenced(primary: NodeId): Promise<boolean> {
    const syncNames = this.#monitor.reportOf(primary)?.syncNames ?? "";
    const others = this.#ports.state().nodes.filter(({ id, port }) => port !== 0 && id !== primary);
    const { promise: confirmed, resolve } = Promise.withResolvers<boolean>();
    const names: string[] = [];
    const queries = others.map(async ({ id }) => {
      const report = await this.#reportOf(id, others, this.#servers.monitor);
      if (report?.streaming) names.push(report.applicationName ?? "");
      if (isUnfenced(syncNames, names)) resolve(true);
    });
    return await Promise.race([confirmed, Promise.all(queries).then(() => false)]);
  }

  /** Adds failures to `errors`. The other standbys may still suffice for the fence. */
  async #disconnect(nodes: readonly NodeId[], lost: NodeId, errors: Map<NodeId, string>) {
    const { deps, log } = this.#ports;
    const port = deps.config().backends[lost]?.port ?? 0;
    const attempts = nodes.map(async (node) => {
      try {
        await this.#withNode(node, (backend) => disconnect(backend, lost, port));
        log.write("LOG", `disconnecting node ${node} to fence node ${lost}`);
      } catch (error) {
        errors.set(node, reasonOf(error));
      }
    });
    await Promise.all(attempts);
  }

  /**
   * Without the record of synchronous_mode, only the standby can tell whether an earlier leader has requested
   * its promotion. It must then keep its rank.
   */
  async #findStuck(standbys: readonly StandbyReport[], hasRecord: boolean): Promise<NodeId[]> {
    this.#replay.update(standbys, performance.now());
    const stuck = standbys
      .filter(({ node }) => this.#replay.isStuck(node))
      .map(async ({ node }) => {
        const isPending =
          !hasRecord && (await this.#withNode(node, hasPendingPromotion).catch(() => true));
        return isPending ? [] : [node];
      });
    return (await Promise.all(stuck)).flat();
  }

  async #detectStuckRestore(node: NodeId): Promise<boolean> {
    const isStuck = await this.#withNode(node, detectStuckRestore).catch(() => false);
    if (isStuck)
      this.#ports.log.write("WARNING", `replay on node ${node} waits for restore_command`);
    return isStuck;
  }

  /** After an error or a timeout, the next attempt tries again. */
  async #createRestartpoints(nodes: readonly NodeId[]): Promise<void> {
    await Promise.allSettled(
      nodes.map((node) => this.#withNode(node, (backend) => queryRows(backend, "CHECKPOINT"))),
    );
  }

  /** Suppresses consecutive duplicates. */
  #logWaitReason(why: string): void {
    this.#ports.reportWaitReason(why);
    if (this.#lastWaitReason === why) return;
    this.#lastWaitReason = why;
    this.#ports.log.write("WARNING", "no standby is promoted", { detail: why, hint: FORCE_HINT });
  }

  // ---------------------------------------------------------------- primary monitoring

  /** Called when the primary is lost or replaced. A new one is queried immediately. */
  primaryChanged(): void {
    this.#fenced = undefined;
    this.#reconciler.primaryChanged(this.#hasElected);
    const { primary, quarantinedPrimary } = this.#ports.state();
    // A quarantined primary is not sampled, but the time until the vote counts as downtime.
    if (quarantinedPrimary !== undefined) this.#monitor.startDowntime();
    if (primary !== undefined) {
      this.#promoting = undefined;
      this.#blocked = undefined;
      this.#fenceTerm = undefined;
      this.#hasElected = false;
      this.#replay = new ReplayProgress();
      this.#lastWaitReason = "";
      this.#monitor.resetDowntime();
    }
    if (this.#refreshing) this.#refreshAgain = true;
    else if (this.#timer !== undefined) void this.#refresh();
  }

  async #refresh(): Promise<void> {
    clearTimeout(this.#timer);
    this.#refreshing = true;
    this.#refreshAgain = false;
    this.#failOverAtStartup();
    if (this.#isEnabled) this.#monitor.logSuspension();
    if (this.#isEnabled) void this.#synchronous.sampleStandbys();
    const { primary } = this.#ports.state();
    if (this.#isEnabled && primary !== undefined) {
      // Otherwise a restored primary would be told to commit without the standbys that are ahead of it.
      if (await this.#monitor.sample(primary)) this.#reconcile(primary);
    } else if (this.#isEnabled) await this.#resumeFencing();
    this.#refreshing = false;
    if (this.#stop.signal.aborted) return;
    if (this.#refreshAgain) void this.#refresh();
    else this.#timer = setTimeout(() => void this.#refresh(), REFRESH_INTERVAL_MS);
  }

  get #isEnabled(): boolean {
    const { failover_method: method } = this.#ports.deps.config();
    return method === "promote" && this.#ports.state().mode === "streaming_replication";
  }

  #reconcile(primary: NodeId): void {
    const { state, isLeader } = this.#ports;
    const isCurrent = () =>
      isLeader() &&
      state().primary === primary &&
      state().ongoing === undefined &&
      !this.#stop.signal.aborted;
    this.#reconciler.tick(primary, isCurrent);
  }

  /** Disconnected standbys without a primary show that a pgpool was stopped during a failover. */
  async #resumeFencing(): Promise<void> {
    const { deps, state, isLeader, resume } = this.#ports;
    if (this.#hasElected || !deps.config().synchronous_fencing || !isLeader()) return;
    const live = state().nodes.filter(isLive);
    const [lost] = (await this.#reportsOf(live, live)).flatMap((each) => each.fencedPrimary ?? []);
    if (lost !== undefined && !this.#hasElected && state().ongoing === undefined) resume(lost);
  }

  /** A primary that is down at startup is detached like a standby, which starts no failover. */
  #failOverAtStartup(): void {
    const { state, lastPrimary, isLeader, resume } = this.#ports;
    this.#hasSeenPrimary ||= state().primary !== undefined;
    if (!this.#isStartup || this.#hasElected || !isLeader()) return;
    const lost = failedPrimary(state(), lastPrimary.record);
    if (lost !== undefined) resume(lost);
  }

  get #isStartup(): boolean {
    const { promote_at_startup, failover_command } = this.#ports.deps.config();
    return (
      this.#isEnabled && promote_at_startup && failover_command === "" && !this.#hasSeenPrimary
    );
  }

  // ---------------------------------------------------------------- promotion

  async #collectInput(lost: LostPrimary, known: OldPrimary | undefined): Promise<PromotionInput> {
    const state = this.#ports.state();
    const config = this.#ports.deps.config();
    const { backends, fence_command: fencing } = config;
    const mayBeRestarting = this.#monitor.downtimeMs() < restartGraceMs(backends[lost.node]);
    const sample = this.#monitor.reportOf(lost.node);
    const record = this.#ports.lastPrimary.recordOf(this.#ports.deps.addressOf(lost.node));
    const isStartup = this.#isStartup;
    const fence: Fence = this.#fenced === lost.node ? "done" : fencing === "" ? "none" : "possible";
    const nodes = state.nodes.filter(({ id, port }) => port !== 0 && id !== lost.node);
    const live = nodes.filter(isLive);
    // Detached nodes come first: they often time out, which would make the other results stale.
    const detached = await this.#reportsOf(
      nodes.filter((node) => !isLive(node)),
      nodes,
    );
    const [oldPrimary, pendingPromotion, attached] = await Promise.all([
      known ?? this.#probeLost(lost.node),
      this.#probePromoting(lost.node),
      this.#reportsOf(live, live),
    ]);
    return {
      lost: lost.node,
      lostName: backends[lost.node]?.application_name ?? "",
      mayReturn: lost.mayReturn,
      oldPrimary,
      pendingPromotion,
      fence,
      synchronousFencing: config.synchronous_fencing,
      isOwnFence: this.#fenceTerm !== undefined && this.#fenceTerm === this.#ports.leaderSince(),
      maxLag: config.failover_max_lag,
      mayBeRestarting,
      isSuspended: !this.#ports.deps.config().auto_promote,
      isStartup,
      wasSeenStopped: record?.wasSeenStopped === true,
      primaryLsn: sample?.lsn ?? record?.lsn,
      primaryInfo: isStartup ? recordedPrimaryInfo(lost.node, record) : sample,
      standbys: attached.filter(({ inRecovery }) => inRecovery),
      detached: detached.filter(({ inRecovery }) => inRecovery),
      primaries: await this.#otherPrimaries([...attached, ...detached]),
      others: backends
        .filter(({ id, port }) => port !== 0 && id !== lost.node)
        .map(({ id, application_name: applicationName }) => ({ node: id, applicationName })),
    };
  }

  /** Omits nodes that do not respond. A WAL source other than `upstreams` may be the old primary. */
  async #reportsOf(nodes: readonly BackendNode[], upstreams: readonly BackendNode[]) {
    const reports = nodes.map(async ({ id, status, isRetired }) => {
      const report = await this.#reportOf(id, upstreams);
      const mayAttach = status === "down" && isRetired !== true && !this.#ports.hasWatchdog;
      const priority = this.#ports.deps.config().backends[id]?.failover_priority;
      const isRejoinable = this.#ports.state().rejoinable?.includes(id);
      return report === undefined ? [] : [{ ...report, mayAttach, isRejoinable, priority }];
    });
    return (await Promise.all(reports)).flat();
  }

  async #reportOf(
    id: NodeId,
    upstreams: readonly BackendNode[],
    withNode: WithNode = this.#servers.withNode,
  ): Promise<ServerReport | undefined> {
    const reported = await withNode(id, reportOf).catch((error: unknown) => {
      if (error instanceof BackendRefused) this.#monitor.warnOnce(id, reasonOf(error));
      return undefined;
    });
    if (reported === undefined) return undefined;
    const { source, ...report } = reported;
    if (source === undefined) return { ...report, streaming: false };
    // If the source is hidden, it may be the old primary.
    if (source === "hidden") return { ...report, streaming: true, isSourceHidden: true };
    return { ...report, streaming: (await backendAt(source, id, upstreams)) === undefined };
  }

  /** A primary that returns without its commits is never used again, like one that stays down. */
  async #probeLost(node: NodeId): Promise<OldPrimary> {
    const found = await this.#probe(node);
    if (found.kind !== "primary" && found.kind !== "standby") return found;
    try {
      if (found.kind === "primary" && !(await this.#ports.lacksCommits(node))) return found;
      const isForeign = await this.isForeign(node);
      if (found.kind === "standby" && !isForeign) return found;
      return { kind: "refused", lacksCommits: true, isForeign };
    } catch (error) {
      return { kind: "unclear", why: reasonOf(error), isAlive: true };
    }
  }

  /** Whether the server belongs to another cluster than the last primary. */
  async isForeign(node: NodeId): Promise<boolean> {
    const expected = this.#ports.lastPrimary.record?.lineage.systemIdentifier;
    if (expected === undefined) return false;
    const sql = "SELECT system_identifier FROM pg_catalog.pg_control_system()";
    const [row] = await this.#withNode(node, (backend) => queryRows(backend, sql));
    return row?.[0] !== expected;
  }

  /** One that lacks commits is not attached. It still blocks a promotion, since clients may be using it. */
  #otherPrimaries(reports: readonly (OtherPrimary & ServerReport)[]): Promise<OtherPrimary[]> {
    const primaries = reports.filter(({ inRecovery }) => !inRecovery);
    return Promise.all(
      primaries.map(async (each) => ({
        ...each,
        mayAttach: each.mayAttach && !(await this.#ports.lacksCommits(each.node).catch(() => true)),
      })),
    );
  }

  /** Probes the old primary, or the target of a pending promotion. */
  async #probe(node: NodeId): Promise<OldPrimary> {
    try {
      const inRecovery = await this.#withNode(
        node,
        async (backend) => !(await acceptsWrites(backend)),
      );
      return { kind: inRecovery ? "standby" : "primary" };
    } catch (error) {
      const [failureKind, why] = [classifyFailure(error), reasonOf(error)];
      if (failureKind === "refused") return { kind: "refused" };
      if (failureKind === "unknown") return { kind: "unknown", why };
      const isShuttingDown = error instanceof BackendRefused && isShutdownMessage(why);
      // The wording depends on the version, the phase of recovery and lc_messages.
      const isStartingUp =
        error instanceof BackendRefused && error.code === CANNOT_CONNECT_NOW && !isShuttingDown;
      const isAlive = failureKind === "alive";
      return { kind: "unclear", why, isAlive, isShuttingDown, isStartingUp };
    }
  }

  async #probePromoting(lost: NodeId) {
    // the promotion was successful, and now this primary is lost
    if (this.#promoting === lost) this.#promoting = undefined;
    const node = this.#promoting;
    if (node === undefined) return undefined;
    const found = await this.#probe(node);
    return { node, found, areCommitsBlocked: this.#areCommitsBlocked(node) };
  }

  #areCommitsBlocked(node: NodeId): boolean {
    return this.#blocked?.node === node && this.#blocked.leaderSince === this.#ports.leaderSince();
  }

  /**
   * If the candidate stops, it may just have been promoted and used by another pgpool. Blocking its commits
   * while it is still in recovery rules out that it has any of its own.
   */
  async #blockCommits(backend: Backend): Promise<void> {
    const { node } = backend;
    const leaderSince = this.#ports.leaderSince();
    try {
      await this.#synchronous.blockCommits(backend);
      await sleep(RELOAD_MS, this.#stop.signal);
      if (!(await acceptsWrites(backend))) this.#blocked = { node, leaderSince };
    } catch (error) {
      const message = `could not set synchronous_standby_names on node ${node}`;
      this.#ports.log.write("WARNING", message, { detail: reasonOf(error) });
    }
  }

  /** Promotes the node and repoints the other attached standbys. Undefined on failure. */
  async promote(
    node: NodeId,
    why: string,
    setSuccessor?: (node: NodeId) => Promise<void>,
  ): Promise<NodeId | undefined> {
    const { log, reportWaitReason } = this.#ports;
    log.write("LOG", `promoting node ${node}`, { detail: why });
    reportWaitReason(undefined);
    try {
      // The slots for the other standbys must exist before the new primary writes WAL.
      const absent = this.#ports.state().nodes.flatMap((each) => (isLive(each) ? [] : each.id));
      const slots = [
        ...(await this.#slotsOf(this.#attachedExcept(node))),
        ...this.#reconciler.lastSlotsOf(absent),
      ];
      const limitMs = (PROMOTE_SECONDS + 10) * 1000;
      const done = await this.#withNode(
        node,
        async (backend) => {
          for (const slot of slots) await this.createSlot(backend, slot);
          if (this.#areCommitsBlocked(node)) await this.#synchronous.blockCommits(backend);
          else await this.#synchronous.preparePromotion(backend);
          await setSuccessor?.(node);
          this.#promoting = node;
          return await promoteAndWait(backend, log, async () => {
            if (setSuccessor !== undefined) await this.#blockCommits(backend);
            const message = `the promotion of node ${node} is still pending`;
            log.write("WARNING", message, { hint: STUCK_PROMOTION_HINT });
          });
        },
        limitMs,
      );
      if (!done) {
        const message = `node ${node} did not become the primary in time`;
        log.write("WARNING", message);
        reportWaitReason(message);
        return undefined;
      }
    } catch (error) {
      const [message, detail] = [`node ${node} could not be promoted`, reasonOf(error)];
      log.write("WARNING", message, { detail });
      reportWaitReason(`${message}: ${detail}`);
      return undefined;
    }
    log.write("LOG", `node ${node} is promoted`);
    this.#promoting = undefined;
    this.#blocked = undefined;
    this.#fenced = undefined;
    this.follow(node);
    return node;
  }

  /** Repoints the attached standbys in the background. */
  follow(primary: NodeId): void {
    this.#repointing = this.#reconciler.follow(primary);
  }

  /** Resolves when `follow` has tried each standby once. */
  untilRepointed(): Promise<void> {
    return this.#repointing;
  }

  #attachedExcept(node: NodeId): readonly NodeId[] {
    const { nodes } = this.#ports.state();
    return nodes.filter((each) => isLive(each) && each.id !== node).map(({ id }) => id);
  }

  /**
   * Without a slot a standby can only follow as long as wal_keep_size allows. An error here must not
   * prevent the promotion.
   */
  async createSlot(backend: Backend, name: string): Promise<void> {
    try {
      await createSlot(backend, name);
    } catch (error) {
      if (!(error instanceof BackendRefused) || isSerializableStandby(error)) throw error;
      const message = `could not create replication slot "${name}" on node ${backend.node}`;
      this.#ports.log.write("WARNING", message, { detail: reasonOf(error) });
    }
  }

  async #slotsOf(nodes: readonly NodeId[]): Promise<readonly string[]> {
    const names = await Promise.all(
      nodes.map((node) =>
        this.#withNode(node, async (backend) => {
          const [row] = await queryRows(
            backend,
            "SELECT pg_catalog.current_setting('primary_slot_name')",
          );
          return row?.[0] ?? "";
        }).catch(() => ""),
      ),
    );
    return names.filter((name) => name !== "");
  }

  async #withNode<T>(
    node: NodeId,
    run: (backend: Backend) => Promise<T>,
    limitMs = QUERY_TIMEOUT_MS,
  ): Promise<T> {
    const { deps } = this.#ports;
    const limit = { timeoutMs: limitMs, signal: this.#stop.signal };
    return await withBackend(deps, node, promotionLogin(deps.config()), limit, run);
  }
}

/**
 * Polls for completion, since pg_promote() itself checks only ten times a second. Returns false on
 * timeout. Calls `onSlow` at most once.
 */
export async function promoteAndWait(
  backend: Backend,
  log: Log,
  onSlow?: () => Promise<void>,
): Promise<boolean> {
  const end = performance.now() + PROMOTE_SECONDS * 1000;
  // Since PostgreSQL 13, promotion resumes paused replay automatically.
  if (backend.major === 12) {
    // These are two statements, since the second one needs a privilege even when it calls nothing.
    const [row] = await queryRows(backend, "SELECT pg_catalog.pg_is_wal_replay_paused()");
    if (row?.[0] === "t") await queryRows(backend, "SELECT pg_catalog.pg_wal_replay_resume()");
  }
  await queryRows(backend, "SELECT pg_catalog.pg_promote(false)");
  let unblockAt = performance.now() + UNBLOCK_INTERVAL_MS;
  let slowAt = performance.now() + SLOW_PROMOTION_MS;
  for (;;) {
    if (await acceptsWrites(backend)) return true;
    if (performance.now() >= end) return false;
    if (performance.now() >= slowAt) {
      slowAt = Number.POSITIVE_INFINITY;
      await onSlow?.();
    }
    if (performance.now() >= unblockAt)
      unblockAt = (await unblockReplay(backend, log))
        ? performance.now() + UNBLOCK_INTERVAL_MS
        : end;
    await delay(PROMOTE_POLL_MS);
  }
}
