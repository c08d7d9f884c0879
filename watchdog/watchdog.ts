/**
 * Runs the watchdog: drives the state machine (election.ts) and executes its effects. Events are
 * handled serially, including those caused by effects.
 */

import { setTimeout as delay } from "node:timers/promises";
import { clampDelay } from "../core/base/timer.ts";
import { uninformedNodes } from "./election/detachment.ts";
import { stepWatchdog } from "./election/election.ts";
import {
  checkIdentity,
  clockShiftMs,
  leaving,
  type MovedNode,
  movedIn,
  reasonToStay,
} from "./election/moving.ts";
import {
  type Answer,
  type BackendView,
  initialWatchdog,
  type Watchdog,
  type WatchdogEffect,
  type WatchdogEvent,
  type WatchdogRules,
} from "./election/node.ts";
import type { Adopt } from "./election/observation.ts";
import { memberOf } from "./election/peers.ts";
import { recoveryDoubt } from "./election/recovery.ts";
import { beaconOf } from "./election/service.ts";
import { Turn } from "./election/turn.ts";
import {
  type ClusterService,
  type ClusterView,
  HostSide,
  type HostSideOptions,
  type MovedPlace,
} from "./host/host_side.ts";
import { type NetworkView, viewNetwork, viewNetworkIfPossible } from "./host/interfaces.ts";
import { Links, type LinksOptions, type WatchdogTls } from "./network/links.ts";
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
  /** Milliseconds of a monotonic clock. */
  readonly now: () => number;
};

const TICK_MS = 1000;
/** How long to wait for peers to reconnect after a handover. */
const CALL_LIMIT_MS = 3000;
const LOOK_MS = 10;

export class WatchdogService implements ClusterService {
  readonly #options: WatchdogOptions;
  readonly #links: Links;
  readonly #host: HostSide;
  readonly #observers: Observers;
  readonly #events: WatchdogEvent[] = [];
  #node: Watchdog;
  #network: NetworkView;
  #isDigesting = false;
  #ticker: ReturnType<typeof setInterval> | undefined;
  #waker: ReturnType<typeof setTimeout> | undefined;
  #wakeAt: number | undefined;
  #isOver = false;
  /** Set once the node is handed over to another process. */
  #moved: MovedNode | undefined;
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
      happen: (event) => this.happen(event),
      observedBy: (socket, info, address) => {
        if (memberOf(this.#turn(), info, address) !== undefined) {
          this.#observers.add(socket, info);
          return;
        }
        const detail = `node id ${info.nodeId}`;
        options.log.write("WARNING", `OBSERVE from "${address}" is refused`, { detail });
        socket.destroy();
      },
      provesAbsence: options.provesAbsence,
      addressesOf: options.addressesOf,
      complain: (message, detail) => options.log.write("WARNING", message, { detail }),
    });
    this.#host = new HostSide(
      { ...options, authKey: () => options.rules().authKey },
      {
        ask: (client, command) => this.happen({ kind: "ask", client, command }),
        clientGone: (client) => this.happen({ kind: "client_gone", client }),
        countClients: (count) => this.happen({ kind: "client_count", count }),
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
    this.happen({ kind: "start" });
    this.#ticker = setInterval(() => this.#tick(), TICK_MS);
  }

  /**
   * Resumes a node handed over by another process. Resolves once peers are connected; rejects with
   * a system error.
   *
   * @throws ConfigError if the node's identity changed
   */
  async goOn(moved: MovedPlace): Promise<void> {
    const { rules, now, pgpool } = this.#options;
    checkIdentity<Watchdog>(rules(), moved);
    await this.#links.listen();
    await this.#host.ipc.listen();
    this.#moved = undefined;
    this.#clockShiftMs = clockShiftMs(moved, now());
    this.#origin = moved.origin ?? Date.now() - this.#now();
    this.#node = movedIn(rules(), moved);
    if (this.#node.escalated) this.#host.delegateIp.adopt();
    process.on("exit", this.#host.releaseNow);
    this.happen({ kind: "moved" });
    this.#ticker = setInterval(() => this.#tick(), TICK_MS);
    const haveAnswered = () => this.#node.remotes.every(({ outbound }) => outbound !== "dialling");
    await within(haveAnswered, CALL_LIMIT_MS);
    this.#host.joined("joined");
    pgpool.notify("state_changed");
  }

  /** Why a handover is not possible now; undefined if it is. */
  get reasonToStay(): string | undefined {
    if (!this.#host.delegateIp.isSettled) return "the delegate IP is about to come or to go";
    return reasonToStay(this.#options.rules(), this.#node);
  }

  /**
   * Hands the node over to another process. The other nodes stay connected to this process until they are
   * connected to that one, but their messages are ignored here.
   */
  handOver(): MovedNode {
    clearInterval(this.#ticker);
    clearTimeout(this.#waker);
    this.#wakeAt = undefined;
    process.off("exit", this.#host.releaseNow);
    const times = { now: this.#now(), movedAt: Date.now(), origin: this.#origin };
    const moved = leaving(this.#options.rules(), this.#node, times);
    this.#moved = moved;
    this.#host.answerAll({ kind: "in_transition" });
    this.#links.shut();
    this.#observers.close();
    this.#host.ipc.close();
    return moved;
  }

  /** Takes the node back because the other process has failed. Rejects with the system's error. */
  async takeBack(): Promise<void> {
    if (this.#moved !== undefined) await this.goOn(this.#moved);
  }

  /**
   * Returns the node and the delegate IP to the old process, which `notify` signals to resume.
   * Resolves once peers have reconnected to it.
   */
  async giveBack(tell: () => void): Promise<void> {
    if (this.#moved === undefined) this.handOver();
    tell();
    const areLeft = () => !this.#links.areOpen;
    await within(areLeft, CALL_LIMIT_MS);
    await this.#leave();
  }

  /** Another process now owns the node and the delegate IP. */
  async #leave(): Promise<void> {
    this.#isOver = true;
    this.#host.delegateIp.leave();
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
  async untilJoined(): Promise<"joined" | "over"> {
    return await this.#host.untilJoined();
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
      recoveryDoubt: recoveryDoubt(this.#node),
      uninformed: [...uninformedNodes(this.#node), ...this.#observers.uninformed],
    };
  }

  get isTrueLeader(): boolean {
    const { state, leader } = this.#node;
    return state === "LEADER" && leader === this.#options.rules().self.id;
  }

  get leaderSince(): number | undefined {
    return this.isTrueLeader ? this.#node.since : undefined;
  }

  /** Leaves the cluster and takes down the delegate IP. */
  async stop(): Promise<void> {
    if (this.#isOver) return;
    if (this.#moved !== undefined) {
      await this.#leave();
      return;
    }
    this.#isOver = true;
    clearInterval(this.#ticker);
    clearTimeout(this.#waker);
    // This may be called from an effect, so let the remaining effects run first.
    await Promise.resolve();
    this.#options.log.write("LOG", "Watchdog is shutting down");
    this.happen({ kind: "stop" });
    this.#host.answerAll({ kind: "bad" });
    this.#host.ipc.close();
    this.#host.joined("over");
    this.#observers.close();
    await Promise.all([this.#links.close(), this.#host.delegateIp.settled()]);
    process.off("exit", this.#host.releaseNow);
  }

  async observe(adopt: Adopt, signal: AbortSignal): Promise<void> {
    const { rules, tls, now } = this.#options;
    const info = this.#turn().info();
    await observeNodes({ remotes: rules().remotes, tls, info, adopt, now, signal });
  }

  #report(): Report {
    const { nodeName } = this.#options.rules().self;
    const status = this.isTrueLeader ? { ...this.#node.backends.status, nodeName } : undefined;
    return { beacon: beaconOf(this.#turn()), status };
  }

  /** Lets state machine helpers read the current state. Its effects are discarded. */
  #turn(): Turn {
    return new Turn(this.#options.rules(), this.#node, this.#now());
  }

  /** Sends a request as an IPC client would. */
  async ask(command: IpcCommand): Promise<Answer> {
    return await this.#host.ask(command);
  }

  /** Acquires or releases the follow_primary_command lock. Resolves to whether it was granted. */
  async followLock(wanted: boolean): Promise<boolean> {
    const { promise, resolve } = Promise.withResolvers<Answer>();
    const client = this.#host.newClient(resolve);
    this.happen({ kind: "follow_lock", wanted, client });
    const answer = await promise;
    return answer.kind === "follow_lock" && answer.granted;
  }

  showBackends(view: BackendView): void {
    this.happen({ kind: "backends", view });
  }

  happen(event: WatchdogEvent): void {
    if (this.#moved !== undefined) {
      if ("client" in event) this.#turnAway(event.client);
      return;
    }
    this.#events.push(event);
    if (this.#isDigesting) return;
    this.#isDigesting = true;
    try {
      for (let next = this.#events.shift(); next !== undefined; next = this.#events.shift()) {
        this.#digest(next);
      }
    } finally {
      this.#isDigesting = false;
    }
  }

  #digest(event: WatchdogEvent): void {
    const { rules } = this.#options;
    const [node, effects] = stepWatchdog(rules(), this.#node, event, this.#now());
    this.#node = node;
    for (const effect of effects) this.#act(effect);
    this.#observers.tellChange();
    this.#wakeInTime();
  }

  /** Sets a timer for the next deadline of an election, which may come before the next tick. */
  #wakeInTime(): void {
    const { timerAt, commands } = this.#node;
    const deadlines = commands.flatMap(({ deadline }) =>
      deadline === undefined ? [] : [deadline],
    );
    const at = Math.min(timerAt ?? Number.POSITIVE_INFINITY, ...deadlines);
    if (at === this.#wakeAt || this.#isOver) return;
    this.#wakeAt = at;
    clearTimeout(this.#waker);
    if (!Number.isFinite(at)) return;
    const delayMs = clampDelay(Math.ceil(at - this.#now()));
    this.#waker = setTimeout(() => {
      this.#wakeAt = undefined;
      this.happen({ kind: "tick" });
    }, delayMs);
  }

  #act(effect: WatchdogEffect): void {
    switch (effect.kind) {
      case "send":
      case "dial":
      case "close":
      case "close_outbound":
      case "attach":
      case "refuse":
      case "hang_up":
        this.#links.perform(effect);
        return;
      default:
        this.#host.act(effect);
    }
  }

  /** Another process owns the node. A client that retries will reach it. */
  #turnAway(client: number): void {
    this.#host.answer(client, { kind: "in_transition" });
  }

  #tick(): void {
    this.#watchNetwork();
    this.#host.countClients();
    this.#observers.dropSilent();
    this.happen({ kind: "tick" });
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
    this.happen({ kind: "network", up: view.up, hasDelegateIp: !isMissing });
  }
}

/** Polls until `condition` holds or the timeout expires. */
async function within(isSo: () => boolean, limitMs: number): Promise<void> {
  for (let waitedMs = 0; !isSo() && waitedMs < limitMs; waitedMs += LOOK_MS) await delay(LOOK_MS);
}
