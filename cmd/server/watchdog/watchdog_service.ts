/**
 * Connects the watchdog with the rest of the server: its settings and sockets, the commands that other
 * pgpools send, votes on failovers, and the status of the PostgreSQL servers, which comes from the leader.
 */

import { randomInt } from "node:crypto";
import { hostname, type as systemName } from "node:os";
import { ConfigError } from "../../../core/base/errors.ts";
import type { Log, ProcessControl } from "../../../core/base/ports.ts";
import { type ClusterState, type NodeId, nodeId } from "../../../core/base/state.ts";
import { clampDelay } from "../../../core/base/timer.ts";
import type {
  OtherPgpools,
  Quiesced,
  RequestDetails,
  Verdict,
} from "../../../core/cluster/control.ts";
import type { FailoverRequest } from "../../../core/cluster/failover_request.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { ControlPlane } from "../../../proxy/cluster/control_plane.ts";
import type { ClientService } from "../../../proxy/engine/client_service.ts";
import { attachAfterQuorum } from "../../../watchdog/election/backends.ts";
import { requesterAction } from "../../../watchdog/election/consensus.ts";
import type { Notice, WatchdogRules } from "../../../watchdog/election/node.ts";
import {
  type Call,
  callOf,
  detachmentOf,
  isCarriedOut,
  isOverdue,
  needsConfirmation,
  requestsOf,
  summaryOf,
  verdictText,
  viewOf,
} from "../../../watchdog/election/requests.ts";
import { heartbeatTargets, rulesOf } from "../../../watchdog/election/settings.ts";
import { EtcdService } from "../../../watchdog/etcd/service.ts";
import { checkInterfaceCommands } from "../../../watchdog/host/delegate_ip.ts";
import type { ClusterService, LocalPgpool, MovedPlace } from "../../../watchdog/host/host_side.ts";
import { checkMonitored } from "../../../watchdog/host/interfaces.ts";
import {
  type DetachedPrimary,
  type FailoverFunction,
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
import { resolveHostQuestion } from "../process/host_questions.ts";
import { awaitInformed, LeadersStatus } from "./leaders_status.ts";
import { type LifeCheckOptions, listening, startLifeCheck } from "./watchdog_life.ts";
import { etcdOf, provesAbsence, tlsOf } from "./watchdog_links.ts";
import { ClusterRecovery } from "./watchdog_recovery.ts";

export type WatchdogOptions = LifeCheckOptions & {
  /** pgpool was started with -D. */
  readonly discardsStatus: boolean;
  /** Resolves a path from pgpool.conf. */
  readonly pathOf: (name: string) => string;
};

/** Server components that are created after the watchdog. */
export type ServerParts = {
  readonly clients: ClientService;
  readonly cluster: ControlPlane;
  readonly process: ProcessControl;
  /** Stops the server, because this node can no longer be a member of the cluster. */
  readonly giveUp: () => void;
};

/** Vote retries during a leader election. */
const RETRIES = 10;
const RETRY_MS = 1000;
const ELSEWHERE_MS = 10_000;
/** A shutdown without clients finishes within this time. */
const EMPTY_MS = 100;

export class Watchdog implements OtherPgpools {
  readonly #options: WatchdogOptions;
  readonly #service: ClusterService;
  /** Undefined where the cluster keeps its state in etcd. */
  readonly #watchdog: WatchdogService | undefined;
  readonly #log: Log;
  #server: ServerParts | undefined;
  #rulesFor: { readonly config: Config; readonly rules: WatchdogRules } | undefined;
  /** Undefined before the life check has started. */
  #stopLifeCheck: (() => void) | undefined;
  /** Keyed by request, since many sessions may report the same failure at once. */
  readonly #asking = new Map<string, Promise<Verdict>>();
  readonly #leaders = new LeadersStatus({
    log: (message) => this.#log.write("LOG", message),
    service: () => this.#service,
    cluster: () => this.#server?.cluster,
    isLeader: () => this.isLeader,
    isStopped: () => this.#isStopped,
  });
  readonly #recovery = new ClusterRecovery({
    leaders: this.#leaders,
    config: () => this.#options.config(),
    log: () => this.#log,
    service: () => this.#service,
    clients: () => this.#server?.clients,
    isStopped: () => this.#isStopped,
  });
  #told = "";
  /**
   * Outlives a resumed failover, so that the next leader does not repeat an admin command either.
   */
  #detached: DetachedPrimary | undefined;
  #isMoving = false;
  #isSearched = false;
  #isStopped = false;
  /** Returns the cluster membership to the old process if the upgrade fails. */
  #giveBack: ((why: string) => void) | undefined;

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
            "a watchdog's cluster has two nodes at least: set hostname1, wd_port1, pgpool_port1",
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
    if (isInEtcd) {
      const { discardsStatus } = options;
      this.#service = new EtcdService({
        ...host,
        rules: () => ({ ...this.#rules(), leaseSeconds: config.wd_etcd_lease, discardsStatus }),
        etcd: etcdOf(config, options.pathOf),
        provesAbsence,
        listen,
      });
      return;
    }
    this.#watchdog = new WatchdogService({
      ...host,
      rules: () => this.#rules(),
      provesAbsence,
      addressesOf: (name) => resolveHostQuestion({ kind: "forward_lookup", name }),
      listen,
      tls: tlsOf(config, options.pathOf),
      monitored: config.wd_monitoring_interfaces_list,
    });
    this.#service = this.#watchdog;
  }

  /** Callbacks from the watchdog into this server. */
  get #pgpool(): LocalPgpool {
    return {
      notify: (notice) => this.#notice(notice),
      failover: (decided) => this.#decided(decided.name, decided.nodes, decided.flags),
      stopPgpool: (mode) => this.#server?.process.stop(mode),
      reload: () => this.#server?.process.reload(),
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
      giveUp: () => this.#server?.giveUp(),
    };
  }

  /** Cached until the next reload. */
  #rules(): WatchdogRules {
    const config = this.#options.config();
    if (this.#rulesFor?.config !== config) {
      const host = { hostname: hostname(), system: systemName() };
      this.#rulesFor = { config, rules: rulesOf(config, host) };
    }
    return this.#rulesFor.rules;
  }

  /**
   * Listens and contacts the other nodes. In an upgrade, `handover` is the old process's state and
   * `rollBack` returns it. Rejects with ConfigError if a port is in use.
   */
  async open(
    server: ServerParts,
    moved?: MovedPlace,
    giveBack?: (why: string) => void,
  ): Promise<void> {
    this.#server = server;
    if (moved !== undefined) {
      this.#giveBack = giveBack;
      await this.#leaders.adopt(moved.node.backends.status);
      this.#told = summaryOf(server.cluster.state);
    }
    this.#showBackends(server.cluster.state);
    server.cluster.subscribe((state) => this.#stateChanged(state));
    this.#log.write(
      "LOG",
      moved === undefined
        ? "waiting for watchdog to initialize"
        : "going on as the watchdog node that another process was",
    );
    const start = async () => {
      if (moved === undefined) await this.#service.start();
      else await this.#service.goOn(moved);
    };
    await listening(this.#rules().self.wdPort, "wd_port", start);
    this.#showBackends(server.cluster.state);
  }

  /** The upgrade succeeded and can no longer be rolled back. */
  keep(): void {
    this.#giveBack = undefined;
  }

  /** Why an upgrade is not possible now; undefined when it is. */
  get reasonToStay(): string | undefined {
    return this.#service.reasonToStay;
  }

  /** Transfers the cluster membership to the new process of an upgrade. */
  handOver(): MovedPlace {
    this.#stopLifeCheck?.();
    return this.#service.handOver();
  }

  async takeBack(): Promise<void> {
    await this.#service.takeBack();
    await this.#startLifeCheck();
  }

  /**
   * Resolves when this node is the leader, has synced the leader's backend status, or was stopped.
   */
  async joined(): Promise<void> {
    if ((await this.#service.untilJoined()) === "over") return;
    this.#log.write("LOG", "watchdog process is initialized");
    await this.#leaders.idle();
    await this.#startLifeCheck();
  }

  /** Before this call, other nodes must not interpret a missing primary as a failure. */
  searched(): void {
    this.#isSearched = true;
    if (this.#server !== undefined) this.#showBackends(this.#server.cluster.state);
  }

  /** `reason` is sent to the old process if an upgrade fails. */
  async stop(why = "it was stopped"): Promise<void> {
    // Reject clients waiting for a recovery, since this node will not be notified of its end.
    this.#isStopped = true;
    const { clients } = this.#server ?? {};
    if (clients?.isShut === true) clients.turnAway();
    this.#stopLifeCheck?.();
    const giveBack = this.#giveBack;
    this.#giveBack = undefined;
    if (giveBack === undefined) await this.#service.stop();
    else await this.#service.giveBack(() => giveBack(why));
  }

  /** After `stop`: the remaining clients follow the cluster's failovers, until `close`. */
  observe(): void {
    // Most shutdowns finish at once and need no connections. The count may omit clients of other
    // processes.
    if (this.#server?.clients.clientCount !== 0) this.#leaders.observe();
    else setTimeout(() => this.#leaders.observe(), EMPTY_MS).unref();
  }

  async close(): Promise<void> {
    await Promise.all([this.stop(), this.#leaders.close()]);
  }

  // --- PCP ---

  /** One node as JSON, or all with a negative id. */
  async info(id: number): Promise<string> {
    const answer = await this.#service.ask({ kind: "node_list", node: id });
    return answer.kind === "node_list" ? jsonText(nodeListBody(answer.list)) : "";
  }

  /** Resolves to whether the command was sent to the other nodes. */
  async command(name: string, args: { readonly [name: string]: string } = {}): Promise<boolean> {
    const pairs = Object.entries(args).map(([arg, value]) => ({ name: arg, value }));
    const command = { ...NO_SECRETS, name, args: pairs };
    return (await this.#service.ask({ kind: "cluster_command", command })).kind === "ok";
  }

  // --- Online recovery ---

  async quiesce(timeoutMs: number): Promise<Quiesced> {
    return await this.#recovery.quiesce(timeoutMs);
  }

  // --- Control plane ---

  get isLeader(): boolean {
    if (!this.#service.isTrueLeader) return false;
    return this.#service.view.quorum >= 0 || !this.#rules().failoverWhenQuorumExists;
  }

  get leaderSince(): number | undefined {
    return this.#service.leaderSince;
  }

  get isFollowing(): boolean {
    return this.#service.view.isFollowing;
  }

  async follow(begins: boolean): Promise<void> {
    const LockingOperation = begins ? "acquire" : "release";
    await this.command("APPLY_LOCK_ON_STANDBY", { StandbyLockType: "1", LockingOperation });
    await this.#service.followLock(begins);
  }

  async awaitOthers(): Promise<void> {
    await awaitInformed(this.#service, this.#log);
  }

  async judge(request: FailoverRequest, details: RequestDetails): Promise<Verdict> {
    const call = callOf(request, details);
    if (call === undefined) return "proceed";
    const key = JSON.stringify([call, needsConfirmation(call, details)]);
    const asked = this.#asking.get(key);
    if (asked !== undefined) return await asked;
    const asking = this.#judge(call, details).finally(() => this.#asking.delete(key));
    this.#asking.set(key, asking);
    return await asking;
  }

  async #judge(call: Call, details: RequestDetails): Promise<Verdict> {
    const former = this.#server?.cluster.state.primary;
    const since = performance.now();
    for (let tries = 0; ; tries++) {
      const result = await this.#vote(call);
      const action = requesterAction(call.name, result);
      if (action === "retry" && tries < RETRIES && !isOverdue(details, performance.now() - since)) {
        await new Promise((resolve) => setTimeout(resolve, RETRY_MS));
        continue;
      }
      if (action !== "do_it")
        this.#log.write("LOG", verdictText(call, result, details, process.pid));
      switch (action) {
        case "do_it":
          return "proceed";
        case "quarantine":
          return "quarantine";
        case "wait":
          if (result !== "WILL_BE_DONE") return "open";
          return await this.#awaitLeader(call, former, needsConfirmation(call, details));
        case "retry":
        case "cancelled":
        case "refused":
          return "cancelled";
      }
    }
  }

  async #vote(call: Call): Promise<FailoverResult> {
    const command: IpcCommand = { kind: "failover", call: { ...NO_SECRETS, ...call } };
    const answer = await this.#service.ask(command);
    if (answer.kind === "failover_result") return answer.result;
    // This node has not joined yet, or the leader was lost before it responded.
    return "TRANSITION";
  }

  // --- Watchdog events ---

  #notice(notice: Notice): void {
    const server = this.#server;
    if (server === undefined) return;
    const { cluster } = server;
    switch (notice) {
      case "state_changed":
        if (this.#service.isTrueLeader) server.clients.startCold();
        this.#leaders.sync();
        return;
      case "sync_backends":
        this.#leaders.sync();
        return;
      case "quorum_changed": {
        if (!this.#service.isTrueLeader) return;
        const { quorum, quarantined } = this.#service.view;
        for (const id of attachAfterQuorum(quorum, quarantined).nodes) {
          void cluster.carryOut({ kind: "restore", node: nodeId(id) });
        }
        return;
      }
      case "revote_quarantined":
        void cluster.voteAgain();
    }
  }

  /** Executes a failover that the cluster has agreed on. */
  #decided(name: FailoverFunction, nodes: readonly number[], flags: number): void {
    const server = this.#server;
    if (server === undefined) return;
    for (const request of requestsOf(name, nodes, flags)) void server.cluster.carryOut(request);
  }

  // --- Backends ---

  #stateChanged(state: ClusterState): void {
    this.#showBackends(state);
    const isMoving = state.ongoing !== undefined;
    const wasMoving = this.#isMoving;
    this.#isMoving = isMoving;
    if (isMoving && !wasMoving) this.#indicate(true);
    const told = summaryOf(state);
    if (isMoving || (told === this.#told && !wasMoving)) return;
    this.#told = told;
    this.#indicate(false);
  }

  #showBackends(state: ClusterState): void {
    // Peers poll every second during the search, and must not use a node before it is fully
    // attached.
    const isSearching = this.#detached !== undefined && state.lostPrimary !== undefined;
    if (isSearching && state.ongoing === "failback") return;
    this.#detached = detachmentOf(state, this.#leaders.detached ?? this.#detached);
    this.#service.showBackends(viewOf(state, this.#isSearched, this.#detached));
  }

  /** On the leader, notifies the other nodes of the start or end of a failover. */
  #indicate(begins: boolean): void {
    if (this.#service.isTrueLeader) void this.#service.ask({ kind: "failover_indication", begins });
  }

  /** Waits until the leader's result is visible on this node, or until the timeout. */
  async #awaitLeader(
    call: Call,
    former: NodeId | undefined,
    mustConfirm: boolean,
  ): Promise<Verdict> {
    const { cluster } = this.#server ?? {};
    const isDone = () => cluster === undefined || isCarriedOut(call, cluster.state, former);
    const { recovery_timeout: seconds } = this.#options.config();
    const limitMs = mustConfirm ? seconds * 1000 : 0;
    const { promise: late, resolve } = Promise.withResolvers<"late">();
    const timer = setTimeout(() => resolve("late"), clampDelay(Math.max(ELSEWHERE_MS, limitMs)));
    while (!isDone() && (await Promise.race([this.#leaders.next(), late])) !== "late");
    clearTimeout(timer);
    if (isDone() || !mustConfirm) return "done_elsewhere";
    const what = call.name === "FAILBACK_REQUEST" ? "attached the node" : "carried out the order";
    this.#log.write("WARNING", `the leader has not ${what} in time`);
    return "cancelled";
  }

  async #startLifeCheck(): Promise<void> {
    if (this.#watchdog === undefined) return; // the leases in etcd replace the life check
    const stop = await startLifeCheck(this.#options, this.#watchdog, this.#rules());
    if (this.#isStopped) stop();
    else this.#stopLifeCheck = stop;
  }
}
