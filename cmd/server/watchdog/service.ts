/**
 * Connects the watchdog with the rest of the server: its settings and sockets, the commands that other
 * pgpools send, votes on failovers, and the status of the PostgreSQL servers, which comes from the leader.
 */

import { randomInt } from "node:crypto";
import { hostname, type as systemName } from "node:os";
import { setTimeout as delay } from "node:timers/promises";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log, ProcessControl } from "../../../core/base/ports.ts";
import { type ClusterState, hasPrimary, nodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import { promotesInternally } from "../../../core/failover/promotion/promotion_limits.ts";
import type { RecordStore } from "../../../core/failover/synchronous/record_store.ts";
import type {
  ClusterDecision,
  Quiesced,
  RequestDetails,
  WatchdogPeers,
} from "../../../core/failover/transitions/control.ts";
import type { FailoverRequest } from "../../../core/failover/transitions/failover_request.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";
import type { CurrentControlPlane } from "../../../proxy/failover/current_control_plane.ts";
import { attachAfterQuorum } from "../../../watchdog/election/backends.ts";
import { requesterAction } from "../../../watchdog/election/consensus.ts";
import type { Notice, WatchdogRules } from "../../../watchdog/election/node.ts";
import {
  type Call,
  callOf,
  decisionMessage,
  detachmentOf,
  isOverdue,
  needsConfirmation,
  summaryOf,
  viewOf,
} from "../../../watchdog/election/requests.ts";
import { heartbeatTargets, rulesOf } from "../../../watchdog/election/settings.ts";
import { EtcdService } from "../../../watchdog/etcd/service.ts";
import { checkInterfaceCommands } from "../../../watchdog/host/delegate_ip.ts";
import type {
  ClusterService,
  LocalPgpool,
  WatchdogHandover,
} from "../../../watchdog/host/host_side.ts";
import { checkMonitored } from "../../../watchdog/host/interfaces.ts";
import type { ReplicaFile } from "../../../watchdog/network/majority_store.ts";
import {
  type DetachedPrimary,
  type FailoverResult,
  NO_SECRETS,
} from "../../../watchdog/protocol/bodies.ts";
import {
  type IpcCommand,
  ipcSocketPath,
  jsonText,
  nodeListBody,
} from "../../../watchdog/protocol/ipc.ts";
import { WatchdogService } from "../../../watchdog/watchdog.ts";
import { requireValidTls, TlsWatcher } from "../auth/tls_watcher.ts";
import { lookupHost } from "../process/host_lookup.ts";
import { provesAbsence, tlsOf, watchedEtcdOf } from "./connections.ts";
import { ForwardedCommands } from "./forwarded_commands.ts";
import { awaitDetachAcks, LeaderSync } from "./leader_sync.ts";
import { bindPort, type LifeCheckOptions, startLifeCheck } from "./life_check.ts";
import { ClusterRecovery } from "./recovery.ts";

export type WatchdogOptions = LifeCheckOptions & {
  /** pgpool was started with -D. */
  readonly discardsStatus: boolean;
  readonly replicaFile?: ReplicaFile | undefined;
  /** Resolves a path from pgpool.conf. */
  readonly pathOf: (name: string) => string;
  readonly onQuorum: (hasQuorum: boolean) => void;
};

/** Server components that are created after the watchdog. */
export type WatchdogServerDeps = {
  readonly clients: ClientService;
  readonly cluster: CurrentControlPlane;
  readonly process: ProcessControl;
  /** Stops the server, because this node can no longer be a member of the cluster. */
  readonly giveUp: () => void;
};

/** Vote retries during a leader election. */
const RETRIES = 10;
const RETRY_MS = 1000;
/** A shutdown without clients finishes within this time. */
const OBSERVE_DELAY_MS = 100;

export class Watchdog implements WatchdogPeers {
  readonly #options: WatchdogOptions;
  readonly #service: ClusterService;
  /** Undefined where the cluster keeps its state in etcd. */
  readonly #watchdog: WatchdogService | undefined;
  readonly #tlsWatcher: TlsWatcher;
  readonly #log: Log;
  #server: WatchdogServerDeps | undefined;
  #cachedRules: { readonly config: Config; readonly rules: WatchdogRules } | undefined;
  /** Undefined before the life check has started. */
  #stopLifeCheck: (() => void) | undefined;
  /** Keyed by request, since many sessions may report the same failure at once. */
  readonly #pendingVotes = new Map<string, Promise<ClusterDecision>>();
  readonly #leaderSync = new LeaderSync({
    log: (message) => this.#log.write("LOG", message),
    service: () => this.#service,
    cluster: () => this.#server?.cluster,
    isLeader: () => this.isLeader,
    isStopped: () => this.#isStopped,
  });
  readonly #recovery = new ClusterRecovery({
    leaderSync: this.#leaderSync,
    config: () => this.#options.config(),
    log: () => this.#log,
    service: () => this.#service,
    clients: () => this.#server?.clients,
    isStopped: () => this.#isStopped,
  });
  readonly #forwarded = new ForwardedCommands({
    leaderSync: this.#leaderSync,
    log: () => this.#log,
    timeoutMs: () => this.#options.config().recovery_timeout * 1000,
    otherLeader: () => this.otherLeader(),
    broadcast: (name, args) => this.command(name, args),
  });
  #lastSummary = "";
  /**
   * Outlives a resumed failover, so that the next leader does not repeat an admin command either.
   */
  #detached: DetachedPrimary | undefined;
  #inTransition = false;
  #isSearchDone = false;
  #isStopped = false;
  /** Returns the cluster membership to the old process if the upgrade fails. */
  #rollBack: ((reason: string) => void) | undefined;

  /** @throws ConfigError for invalid settings */
  constructor(options: WatchdogOptions) {
    this.#options = options;
    const config = options.config();
    this.#log = options.log.as({
      processName: "WATCHDOG",
      applicationName: "watchdog",
      pid: process.pid,
    });
    checkInterfaceCommands(config);
    checkMonitored(config.wd_monitoring_interfaces_list);
    const rules = this.#rules();
    if (rules.remotes.length === 0) {
      throw new ConfigError(
        "invalid watchdog configuration. other pgpools setting is not defined",
        {
          detail:
            "a watchdog cluster requires at least two nodes: set hostname1, wd_port1, pgpool_port1",
        },
      );
    }
    const isInEtcd = config.wd_store === "etcd";
    const hasHeartbeats = config.wd_lifecheck_method === "heartbeat" && !isInEtcd;
    if (hasHeartbeats && heartbeatTargets(config).length === 0) {
      throw new ConfigError("invalid life-check configuration. no heartbeat interfaces defined", {
        detail: "set heartbeat_hostname0, heartbeat_port0 and those of the other nodes",
      });
    }
    const host = {
      escalation: options.config,
      ipcPath: ipcSocketPath(config.wd_ipc_socket_dir, rules.self.wdPort),
      pgpool: this.#pgpool,
      log: this.#log,
      now: () => performance.now(),
      sharedKey: randomInt(1, 2 ** 31),
    };
    const address = config.wd_listen_address;
    const listen = {
      host: address === "" || address === "*" ? undefined : address,
      port: config.wd_listen_port || rules.self.wdPort,
    };
    this.#tlsWatcher = new TlsWatcher(options.pathOf);
    if (isInEtcd) {
      const { discardsStatus } = options;
      this.#service = new EtcdService({
        ...host,
        rules: () => ({
          ...this.#rules(),
          leaseSeconds: config.wd_etcd_lease,
          // Built-in promotion fences the old primary. A failover_command may rely on the majority.
          breaksTies: promotesInternally(options.config()),
          discardsStatus,
        }),
        etcd: watchedEtcdOf(config, this.#tlsWatcher, this.#log),
        provesAbsence,
        listen,
        replicaFile: options.replicaFile,
      });
      return;
    }
    this.#watchdog = new WatchdogService({
      ...host,
      rules: () => this.#rules(),
      provesAbsence,
      addressesOf: (name) => lookupHost({ kind: "forward_lookup", name }),
      listen,
      tls: tlsOf(config, this.#tlsWatcher.watch),
      replicaFile: options.replicaFile,
      monitored: config.wd_monitoring_interfaces_list,
    });
    this.#service = this.#watchdog;
    this.#tlsWatcher.start(this.#log, (pathOf) => {
      const tls = tlsOf(config, pathOf);
      if (tls !== undefined) this.#watchdog?.renewTls(requireValidTls("wd_ssl", tls));
    });
  }

  /** Callbacks from the watchdog into this server. */
  get #pgpool(): LocalPgpool {
    return {
      notify: (notice) => this.#onNotice(notice),
      failover: (call) => this.#server && void this.#forwarded.execute(this.#server.cluster, call),
      commandResult: (request, refusal) => this.#forwarded.onResult(request, refusal),
      stopPgpool: (mode) => this.#server?.process.stop(mode),
      reload: () => void this.#server?.process.reload(),
      rotateLog: () => void this.#server?.process.rotateLog(),
      enterRecovery: () => this.#recovery.enter(),
      leaveRecovery: () => void this.#recovery.leave(),
      // Clients that wait for num_init_children do not count.
      clientCount: () => this.#server?.clients.busyCount ?? 0,
      escalated: () => {
        // Clients of other pgpools may have changed the tables.
        if (!this.#options.config().clear_memqcache_on_escalation) return;
        this.#server?.clients.queryCache?.clear("command");
      },
      onFatal: () => this.#server?.giveUp(),
    };
  }

  /** Cached until the next reload. */
  #rules(): WatchdogRules {
    const config = this.#options.config();
    if (this.#cachedRules?.config !== config) {
      const host = { hostname: hostname(), system: systemName() };
      this.#cachedRules = { config, rules: rulesOf(config, host) };
    }
    return this.#cachedRules.rules;
  }

  /**
   * Listens and contacts the other nodes. In an upgrade, `handover` is the old process's state and
   * `rollBack` returns it. Rejects with ConfigError if a port is in use.
   */
  async open(
    server: WatchdogServerDeps,
    handover?: WatchdogHandover,
    rollBack?: (reason: string) => void,
  ): Promise<void> {
    this.#server = server;
    if (handover !== undefined) {
      this.#rollBack = rollBack;
      await this.#leaderSync.adopt(handover.node.backends.status);
      this.#lastSummary = summaryOf(server.cluster.state);
    }
    this.#publishBackends(server.cluster.state);
    server.cluster.subscribe((state) => this.#stateChanged(state));
    this.#log.write(
      "LOG",
      handover === undefined
        ? "waiting for watchdog to initialize"
        : "resuming the watchdog state of the previous process",
    );
    const start = async () => {
      if (handover === undefined) await this.#service.start();
      else await this.#service.resume(handover);
    };
    await bindPort(this.#rules().self.wdPort, "wd_port", start);
    this.#publishBackends(server.cluster.state);
  }

  /** The upgrade succeeded and can no longer be rolled back. */
  commitHandover(): void {
    this.#rollBack = undefined;
  }

  /** Why an upgrade is not possible now; undefined when it is. */
  get upgradeBlocker(): string | undefined {
    return this.#service.handoverBlocker;
  }

  /** Transfers the cluster membership to the new process of an upgrade. */
  handOver(): WatchdogHandover {
    this.#stopLifeCheck?.();
    return this.#service.handOver();
  }

  async reclaim(): Promise<void> {
    await this.#service.cancelHandover();
    await this.#startLifeCheck();
  }

  /**
   * Resolves when this node is the leader, has synced the leader's backend status, or was stopped.
   */
  async joined(): Promise<void> {
    if ((await this.#service.waitUntilJoined()) === "over") return;
    this.#log.write("LOG", "watchdog process is initialized");
    await this.#leaderSync.idle();
    await this.#startLifeCheck();
  }

  /** Before this call, other nodes must not interpret a missing primary as a failure. */
  onPrimarySearchDone(): void {
    this.#isSearchDone = true;
    if (this.#server !== undefined) this.#publishBackends(this.#server.cluster.state);
  }

  /** `reason` is sent to the old process if an upgrade fails. */
  async stop(reason = "it was stopped"): Promise<void> {
    // Reject clients waiting for a recovery, since this node will not be notified of its end.
    this.#isStopped = true;
    const { clients } = this.#server ?? {};
    if (clients?.isBlocked === true) clients.rejectWaiting();
    this.#stopLifeCheck?.();
    const rollBack = this.#rollBack;
    this.#rollBack = undefined;
    if (rollBack === undefined) await this.#service.stop();
    else await this.#service.handBack(() => rollBack(reason));
  }

  /** After `stop`: the remaining clients follow the cluster's failovers, until `close`. */
  observe(): void {
    // Most shutdowns finish at once and need no connections. The count may omit clients of other
    // processes.
    if (this.#server?.clients.clientCount !== 0) this.#leaderSync.observe();
    else setTimeout(() => this.#leaderSync.observe(), OBSERVE_DELAY_MS).unref();
  }

  async close(): Promise<void> {
    this.#tlsWatcher.stop();
    await Promise.all([this.stop(), this.#leaderSync.close()]);
  }

  // --- PCP ---

  /** One node as JSON, or all with a negative id. */
  async info(id: number): Promise<string> {
    const response = await this.#service.request({ kind: "node_list", node: id });
    return response.kind === "node_list" ? jsonText(nodeListBody(response.list)) : "";
  }

  /** Resolves to whether the command was sent to the other nodes. */
  async command(name: string, args: { readonly [name: string]: string } = {}): Promise<boolean> {
    const pairs = Object.entries(args).map(([arg, value]) => ({ name: arg, value }));
    const command = { ...NO_SECRETS, name, args: pairs };
    return (await this.#service.request({ kind: "cluster_command", command })).kind === "ok";
  }

  // --- Online recovery ---

  async quiesce(timeoutMs: number): Promise<Quiesced> {
    return await this.#recovery.quiesce(timeoutMs);
  }

  // --- Control plane ---

  get synchronousStore(): RecordStore {
    return this.#service.synchronousStore;
  }

  get isLeader(): boolean {
    if (!this.#service.isConfirmedLeader) return false;
    return this.#service.view.quorum >= 0 || !this.#rules().failoverWhenQuorumExists;
  }

  get leaderSince(): number | undefined {
    return this.#service.leaderSince;
  }

  get isFollowing(): boolean {
    return this.#service.view.isFollowing;
  }

  async otherLeader(): Promise<string | undefined> {
    if (this.#isStopped || this.#service.isConfirmedLeader) return undefined;
    const response = await this.#service.request({ kind: "node_list", node: -1 });
    const nodes = response.kind === "node_list" ? response.list.nodes : undefined;
    const leader = nodes?.find(
      ({ id, state }) => state === "LEADER" && id !== this.#rules().self.id,
    );
    return leader && `${leader.hostName}:${leader.pgpoolPort}`;
  }

  async notifyFollowPrimary(begins: boolean): Promise<void> {
    const LockingOperation = begins ? "acquire" : "release";
    await this.command("APPLY_LOCK_ON_STANDBY", { StandbyLockType: "1", LockingOperation });
    await this.#service.followLock(begins);
  }

  async confirmPrimary(node: number): Promise<boolean> {
    // Without etcd, a minority partition can have its own leader.
    if (this.#options.config().wd_store !== "etcd" && this.#service.view.quorum < 0) return false;
    return (await this.#leaderSync.queryPrimary()) === node;
  }

  async waitForPeers(drainMs: number): Promise<void> {
    await awaitDetachAcks(this.#service, this.#log, drainMs);
  }

  async decide(request: FailoverRequest, details: RequestDetails): Promise<ClusterDecision> {
    const call = callOf(request, details);
    if (call === undefined) return "proceed";
    const key = JSON.stringify([call, needsConfirmation(call, details)]);
    const pending = this.#pendingVotes.get(key);
    if (pending !== undefined) return await pending;
    const vote = this.#decide(call, details).finally(() => this.#pendingVotes.delete(key));
    this.#pendingVotes.set(key, vote);
    return await vote;
  }

  async #decide(call: Call, details: RequestDetails): Promise<ClusterDecision> {
    const { cluster } = this.#server ?? {};
    const oldPrimary = cluster?.state.primary;
    const since = performance.now();
    for (let tries = 0; ; tries++) {
      const result = await this.#vote(call);
      const action = requesterAction(call.name, result);
      if (action === "retry" && tries < RETRIES && !isOverdue(details, performance.now() - since)) {
        await delay(RETRY_MS);
        continue;
      }
      if (action !== "execute")
        this.#log.write("LOG", decisionMessage(call, result, details, process.pid));
      switch (action) {
        case "execute":
          return "proceed";
        case "quarantine":
          return "quarantine";
        case "wait":
          if (result !== "WILL_BE_DONE" || cluster === undefined) return "open";
          return await this.#forwarded.awaitLeader(cluster, call, details, oldPrimary);
        case "retry":
        case "cancelled":
        case "refused":
          return "cancelled";
      }
    }
  }

  async #vote(call: Call): Promise<FailoverResult> {
    const command: IpcCommand = { kind: "failover", call: { ...NO_SECRETS, ...call } };
    const response = await this.#service.request(command);
    if (response.kind === "failover_result") return response.result;
    // This node has not joined yet, or the leader was lost before it responded.
    return "TRANSITION";
  }

  // --- Watchdog events ---

  reportQuorum(): void {
    this.#options.onQuorum(this.#service.view.quorum >= 0);
  }

  #onNotice(notice: Notice): void {
    const server = this.#server;
    if (server === undefined) return;
    this.reportQuorum();
    const { cluster } = server;
    switch (notice) {
      case "state_changed":
        if (this.#service.isConfirmedLeader) server.clients.startCold();
        this.#leaderSync.sync();
        return;
      case "sync_backends":
        this.#leaderSync.sync();
        return;
      case "quorum_changed":
        void this.#endQuarantines(cluster);
        return;
      case "revote_quarantined":
        void cluster.revote();
    }
  }

  /**
   * A backend that is still unreachable then fails its health check, which starts a new vote. Built-in
   * promotion votes at once instead, because it probes the primary again before replacing it.
   */
  async #endQuarantines(cluster: CurrentControlPlane): Promise<void> {
    // An earlier leader may have detached the backend.
    await this.#leaderSync.idle();
    if (!this.#service.isConfirmedLeader) return;
    const { quorum, quarantined } = this.#service.view;
    const nodes = attachAfterQuorum(quorum, quarantined).nodes.map(nodeId);
    const mayRevote = promotesInternally(this.#options.config());
    const failed = nodes.filter(
      (node) => mayRevote && cluster.healthOf(node).isReachable === false,
    );
    const cause = "the watchdog ended the quarantine";
    const restored = nodes.filter((node) => !failed.includes(node));
    await Promise.all(restored.map((node) => cluster.execute({ kind: "restore", node }, cause)));
    if (failed.length > 0) await cluster.revote();
  }

  // --- Backends ---

  #stateChanged(state: ClusterState): void {
    this.#publishBackends(state);
    const inTransition = state.ongoing !== undefined;
    const wasInTransition = this.#inTransition;
    this.#inTransition = inTransition;
    if (inTransition && !wasInTransition) this.#announceFailover(true);
    const summary = summaryOf(state);
    if (inTransition || (summary === this.#lastSummary && !wasInTransition)) return;
    this.#lastSummary = summary;
    this.#announceFailover(false);
  }

  #publishBackends(state: ClusterState): void {
    // An attach is refused if the server turns out to be a second primary, so peers must not see it early.
    if (hasPrimary(state) && state.ongoing === "failback") return;
    this.#detached = detachmentOf(state, this.#leaderSync.detached ?? this.#detached);
    this.#service.updateBackends(viewOf(state, this.#isSearchDone, this.#detached));
  }

  /** On the leader, notifies the other nodes of the start or end of a failover. */
  #announceFailover(begins: boolean): void {
    if (this.#service.isConfirmedLeader)
      void this.#service.request({ kind: "failover_indication", begins });
  }

  async #startLifeCheck(): Promise<void> {
    if (this.#watchdog === undefined) return; // the leases in etcd replace the life check
    const stop = await startLifeCheck(this.#options, this.#watchdog, this.#rules());
    if (this.#isStopped) stop();
    else this.#stopLifeCheck = stop;
  }
}
