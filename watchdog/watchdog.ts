/**
 * Runs the watchdog: drives the state machine (election.ts) and executes its effects. Events are
 * handled serially, including those caused by effects.
 */

import { setTimeout as delay } from "node:timers/promises";
import { clampDelay } from "../core/base/timer.ts";
import { unconfirmedNodes } from "./election/detachment.ts";
import { stepWatchdog } from "./election/election.ts";
import { ElectionStep, isReachable } from "./election/election_step.ts";
import {
  checkIdentity,
  clockShiftMs,
  createHandover,
  handoverBlocker,
  type NodeHandover,
  restoreFromHandover,
} from "./election/handover.ts";
import {
  type BackendView,
  initialWatchdog,
  type Watchdog,
  type WatchdogEffect,
  type WatchdogEvent,
  type WatchdogResponse,
  type WatchdogRules,
} from "./election/node.ts";
import type { ApplyStatus } from "./election/observation.ts";
import { memberOf } from "./election/peers.ts";
import { unquiescedNode } from "./election/recovery.ts";
import { beaconOf } from "./election/service.ts";
import {
  type ClusterService,
  type ClusterView,
  HostSide,
  type HostSideOptions,
  type WatchdogHandover,
} from "./host/host_side.ts";
import { type NetworkView, viewNetwork, viewNetworkIfPossible } from "./host/interfaces.ts";
import { Links, type LinksOptions, type WatchdogTls } from "./network/links.ts";
import { MajorityStore, type ReplicaFile } from "./network/majority_store.ts";
import { observeNodes } from "./network/observer.ts";
import { Observers, type Report } from "./network/observers.ts";
import type { IpcCommand } from "./protocol/ipc.ts";

export type WatchdogOptions = Omit<HostSideOptions, "authKey"> & {
  readonly rules: () => WatchdogRules;
  readonly listen: { readonly host: string | undefined; readonly port: number };
  readonly tls: WatchdogTls | undefined;
  readonly provesAbsence: LinksOptions["provesAbsence"];
  readonly addressesOf: LinksOptions["addressesOf"];
  readonly monitored: readonly string[];
  /** This node's copy of the record of `synchronous_mode`. */
  readonly replicaFile?: ReplicaFile | undefined;
  /** Milliseconds of a monotonic clock. */
  readonly now: () => number;
};

const TICK_MS = 1000;
/** How long to wait for peers to reconnect after a handover. */
const RECONNECT_TIMEOUT_MS = 3000;
const RECORD_TIMEOUT_MS = 2000;
const POLL_MS = 10;

export class WatchdogService implements ClusterService {
  readonly synchronousStore: MajorityStore;
  readonly #options: WatchdogOptions;
  readonly #links: Links;
  readonly #host: HostSide;
  readonly #observers: Observers;
  readonly #events: WatchdogEvent[] = [];
  #node: Watchdog;
  #network: NetworkView;
  #isDispatching = false;
  #ticker: ReturnType<typeof setInterval> | undefined;
  #deadlineTimer: ReturnType<typeof setTimeout> | undefined;
  #wakeAt: number | undefined;
  #isStopped = false;
  /** Set once the node is handed over to another process. */
  #handover: NodeHandover | undefined;
  /** The difference between the clock of the old process and that of this one. */
  #clockShiftMs = 0;
  /** Wall-clock origin of the node's clock, as measured by its first process. */
  #origin: number;

  constructor(options: WatchdogOptions) {
    this.#options = options;
    this.#origin = Date.now() - options.now();
    const rules = options.rules();
    this.#node = initialWatchdog(rules, options.now());
    this.#network = viewNetwork(options.monitored);
    this.#observers = new Observers(() => this.#report(), options.now);
    this.#links = new Links({
      ...options.listen,
      remotes: rules.remotes,
      tls: options.tls,
      dispatch: (event) => this.dispatch(event),
      onObserver: (socket, info, address) => {
        if (memberOf(this.#readOnlyStep(), info, address) !== undefined) {
          this.#observers.add(socket, info);
          return;
        }
        const detail = `node id ${info.nodeId}`;
        options.log.write("WARNING", `OBSERVE from "${address}" is refused`, { detail });
        socket.destroy();
      },
      provesAbsence: options.provesAbsence,
      addressesOf: options.addressesOf,
      warn: (message, detail) => options.log.write("WARNING", message, { detail }),
    });
    this.synchronousStore = new MajorityStore({
      self: rules.self.id,
      remotes: rules.remotes.map(({ id }) => id),
      file: options.replicaFile,
      send: (to, record) => {
        if (this.#node.remotes.some((remote) => remote.id === to && isReachable(remote)))
          this.#links.applyEffect({ kind: "send", to, id: 0, message: { kind: "record", record } });
      },
      isActive: () => this.#handover === undefined && !this.#isStopped,
      warn: (message, detail) => options.log.write("WARNING", message, { detail }),
      timeoutMs: RECORD_TIMEOUT_MS,
    });
    this.#host = new HostSide(
      { ...options, authKey: () => options.rules().authKey },
      {
        request: (client, command) => this.dispatch({ kind: "ask", client, command }),
        clientGone: (client) => this.dispatch({ kind: "client_gone", client }),
        countClients: (count) => this.dispatch({ kind: "client_count", count }),
      },
    );
  }

  /**
   * Resolves when the sockets are listening and the first messages were sent. Rejects with the system's
   * error.
   */
  async start(): Promise<void> {
    await this.#links.listen();
    await this.#host.ipc.listen();
    await this.#host.delegateIp.releaseStale();
    process.on("exit", this.#host.releaseNow);
    this.dispatch({ kind: "start" });
    this.#ticker = setInterval(() => this.#tick(), TICK_MS);
  }

  /**
   * Resumes a node handed over by another process. Resolves once peers are connected; rejects with
   * a system error.
   *
   * @throws ConfigError if the node's identity changed
   */
  async resume(moved: WatchdogHandover): Promise<void> {
    const { rules, now, pgpool } = this.#options;
    checkIdentity<Watchdog>(rules(), moved);
    await this.#links.listen();
    await this.#host.ipc.listen();
    this.#handover = undefined;
    this.#clockShiftMs = clockShiftMs(moved, now());
    this.#origin = moved.origin ?? Date.now() - this.#now();
    this.#node = restoreFromHandover(rules(), moved);
    if (this.#node.escalated) this.#host.delegateIp.adopt();
    process.on("exit", this.#host.releaseNow);
    this.dispatch({ kind: "moved" });
    this.#ticker = setInterval(() => this.#tick(), TICK_MS);
    const dialsFinished = () => this.#node.remotes.every(({ outbound }) => outbound !== "dialling");
    await waitUntil(dialsFinished, RECONNECT_TIMEOUT_MS);
    this.#host.joined("joined");
    pgpool.notify("state_changed");
  }

  /** Why a handover is not possible now; undefined if it is. */
  get handoverBlocker(): string | undefined {
    if (!this.#host.delegateIp.isSettled) return "the delegate IP is being acquired or released";
    return handoverBlocker(this.#options.rules(), this.#node);
  }

  /**
   * Hands the node over to another process. The other nodes stay connected to this process until they are
   * connected to that one, but their messages are ignored here.
   */
  handOver(): NodeHandover {
    clearInterval(this.#ticker);
    clearTimeout(this.#deadlineTimer);
    this.#wakeAt = undefined;
    process.off("exit", this.#host.releaseNow);
    const times = { now: this.#now(), movedAt: Date.now(), origin: this.#origin };
    const moved = createHandover(this.#options.rules(), this.#node, times);
    this.#handover = moved;
    this.#host.respondToAll({ kind: "in_transition" });
    this.#links.stopListening();
    this.#observers.close();
    this.#host.ipc.close();
    return moved;
  }

  /** Takes the node back because the other process has failed. Rejects with the system's error. */
  async cancelHandover(): Promise<void> {
    if (this.#handover !== undefined) await this.resume(this.#handover);
  }

  /**
   * Returns the node and the delegate IP to the old process, which `notify` signals to resume.
   * Resolves once peers have reconnected to it.
   */
  async handBack(notify: () => void): Promise<void> {
    if (this.#handover === undefined) this.handOver();
    notify();
    const allClosed = () => !this.#links.areOpen;
    await waitUntil(allClosed, RECONNECT_TIMEOUT_MS);
    await this.#relinquish();
  }

  /** Another process now owns the node and the delegate IP. */
  async #relinquish(): Promise<void> {
    this.#isStopped = true;
    this.#host.delegateIp.disown();
    await this.#links.close();
  }

  /** Monotonic across upgrades, even if the system clock is set back. */
  get heartbeatTime(): number {
    return this.#origin + this.#now();
  }

  #now(): number {
    return this.#options.now() + this.#clockShiftMs;
  }

  /** Resolves when this node is the leader or a standby, or when it cannot become one. */
  async waitUntilJoined(): Promise<"joined" | "over"> {
    return await this.#host.waitUntilJoined();
  }

  get node(): Watchdog {
    return this.#node;
  }

  get view(): ClusterView {
    const { quorum, backends, followLock } = this.#node;
    return {
      quorum,
      quarantined: backends.quarantined,
      isFollowing: followLock.holder === "leader",
      unquiescedNode: unquiescedNode(this.#node),
      unconfirmed: [...unconfirmedNodes(this.#node), ...this.#observers.unconfirmed],
    };
  }

  get isConfirmedLeader(): boolean {
    const { state, leader } = this.#node;
    return state === "LEADER" && leader === this.#options.rules().self.id;
  }

  get leaderSince(): number | undefined {
    return this.isConfirmedLeader ? this.#node.since : undefined;
  }

  /** Leaves the cluster and takes down the delegate IP. */
  async stop(): Promise<void> {
    if (this.#isStopped) return;
    if (this.#handover !== undefined) {
      await this.#relinquish();
      return;
    }
    this.#isStopped = true;
    clearInterval(this.#ticker);
    clearTimeout(this.#deadlineTimer);
    // This may be called from an effect, so let the remaining effects run first.
    await Promise.resolve();
    this.#options.log.write("LOG", "Watchdog is shutting down");
    this.dispatch({ kind: "stop" });
    this.#host.respondToAll({ kind: "bad" });
    this.#host.ipc.close();
    this.#host.joined("over");
    this.#observers.close();
    await Promise.all([this.#links.close(), this.#host.delegateIp.settled()]);
    process.off("exit", this.#host.releaseNow);
  }

  renewTls(tls: WatchdogTls): void {
    this.#links.renewTls(tls);
  }

  async observe(adopt: ApplyStatus, signal: AbortSignal): Promise<void> {
    const { rules, now } = this.#options;
    const { tls } = this.#links;
    const info = this.#readOnlyStep().info();
    await observeNodes({ remotes: rules().remotes, tls, info, adopt, now, signal });
  }

  #report(): Report {
    const { nodeName } = this.#options.rules().self;
    const status = this.isConfirmedLeader ? { ...this.#node.backends.status, nodeName } : undefined;
    return { beacon: beaconOf(this.#readOnlyStep()), status };
  }

  /** Lets state machine helpers read the current state. Its effects are discarded. */
  #readOnlyStep(): ElectionStep {
    return new ElectionStep(this.#options.rules(), this.#node, this.#now());
  }

  /** Sends a request as an IPC client would. */
  async request(command: IpcCommand): Promise<WatchdogResponse> {
    return await this.#host.request(command);
  }

  /** Acquires or releases the follow_primary_command lock. Resolves to whether it was granted. */
  async followLock(wanted: boolean): Promise<boolean> {
    const { promise, resolve } = Promise.withResolvers<WatchdogResponse>();
    const client = this.#host.newClient(resolve);
    this.dispatch({ kind: "follow_lock", wanted, client });
    const answer = await promise;
    return answer.kind === "follow_lock" && answer.granted;
  }

  updateBackends(view: BackendView): void {
    this.dispatch({ kind: "backends", view });
  }

  dispatch(event: WatchdogEvent): void {
    if (this.#handover !== undefined) {
      if ("client" in event) this.#rejectRequest(event.client);
      return;
    }
    this.#events.push(event);
    if (this.#isDispatching) return;
    this.#isDispatching = true;
    try {
      for (let next = this.#events.shift(); next !== undefined; next = this.#events.shift()) {
        this.#handleEvent(next);
      }
    } finally {
      this.#isDispatching = false;
    }
  }

  #handleEvent(event: WatchdogEvent): void {
    if (event.kind === "packet" && event.message.kind === "record") {
      this.synchronousStore.receive(event.from, event.message.record);
      return;
    }
    const { rules } = this.#options;
    const [node, effects] = stepWatchdog(rules(), this.#node, event, this.#now());
    this.#node = node;
    for (const effect of effects) this.#applyEffect(effect);
    this.#observers.broadcastChange();
    this.#scheduleDeadline();
  }

  /** Sets a timer for the next deadline of an election, which may come before the next tick. */
  #scheduleDeadline(): void {
    const { timerAt, commands } = this.#node;
    const deadlines = commands.flatMap(({ deadline }) =>
      deadline === undefined ? [] : [deadline],
    );
    const at = Math.min(timerAt ?? Number.POSITIVE_INFINITY, ...deadlines);
    if (at === this.#wakeAt || this.#isStopped) return;
    this.#wakeAt = at;
    clearTimeout(this.#deadlineTimer);
    if (!Number.isFinite(at)) return;
    const delayMs = clampDelay(Math.ceil(at - this.#now()));
    this.#deadlineTimer = setTimeout(() => {
      this.#wakeAt = undefined;
      this.dispatch({ kind: "tick" });
    }, delayMs);
  }

  #applyEffect(effect: WatchdogEffect): void {
    switch (effect.kind) {
      case "send":
      case "dial":
      case "close":
      case "close_outbound":
      case "attach":
      case "refuse":
      case "hang_up":
        this.#links.applyEffect(effect);
        return;
      default:
        this.#host.applyEffect(effect);
    }
  }

  /** Another process owns the node. A client that retries will reach it. */
  #rejectRequest(client: number): void {
    this.#host.answer(client, { kind: "in_transition" });
  }

  #tick(): void {
    this.#watchNetwork();
    this.#host.countClients();
    this.#observers.dropIdle();
    this.dispatch({ kind: "tick" });
  }

  #watchNetwork(): void {
    const { monitored, escalation } = this.#options;
    const before = this.#network;
    const view = viewNetworkIfPossible(monitored);
    if (view === undefined) return;
    this.#network = view;
    const { delegate_ip: address } = escalation();
    const isMissing =
      address !== "" && this.#host.delegateIp.isSettledUp && !view.addresses.includes(address);
    if (view.signature === before.signature && !isMissing) return;
    this.dispatch({ kind: "network", up: view.up, hasDelegateIp: !isMissing });
  }
}

/** Polls until `condition` holds or the timeout expires. */
async function waitUntil(condition: () => boolean, timeoutMs: number): Promise<void> {
  for (let waitedMs = 0; !condition() && waitedMs < timeoutMs; waitedMs += POLL_MS)
    await delay(POLL_MS);
}
