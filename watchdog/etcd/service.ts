/** Runs the etcd-backed watchdog: drives the state machine (steps.ts) and executes its effects. */

import { once } from "node:events";
import { connect } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { clampDelay } from "../../core/base/timer.ts";
import { checkIdentity, clockShiftMs } from "../election/moving.ts";
import type { Answer, BackendView } from "../election/node.ts";
import type { Adopt } from "../election/observation.ts";
import { hasAddress } from "../host/delegate_ip.ts";
import {
  type ClusterService,
  type ClusterView,
  HostSide,
  type HostSideOptions,
  type MovedPlace,
} from "../host/host_side.ts";
import type { IpcCommand } from "../protocol/ipc.ts";
import { EtcdClient, type EtcdSettings } from "./client.ts";
import { uninformedMembers } from "./detachment.ts";
import {
  initialMember,
  type Member,
  type MemberEffect,
  type MemberEvent,
  type MemberRules,
} from "./member.ts";
import { leavingMember, type MovedMember, reasonToStay } from "./moving.ts";
import { EtcdObserver } from "./observer.ts";
import { Presence, type PresenceOptions, type Watched } from "./presence.ts";
import { stepMember } from "./steps.ts";

export type EtcdOptions = Omit<HostSideOptions, "authKey"> & {
  readonly rules: () => MemberRules & { readonly authKey: string };
  readonly etcd: EtcdSettings;
  readonly listen: { readonly host: string | undefined; readonly port: number };
  readonly provesAbsence: PresenceOptions["provesAbsence"];
  /** Milliseconds of a monotonic clock. */
  readonly now: () => number;
};

const TICK_MS = 250;
const LOOK = 4;
/** Timeout for revoking the lease at shutdown. Otherwise it expires later. */
const LEAVE_MS = 2000;
/** How long the new process of a failed upgrade waits for the old one to listen again. */
const LISTEN_MS = 3000;
const LOOK_MS = 10;

export class EtcdService implements ClusterService {
  readonly #options: EtcdOptions;
  readonly #client: EtcdClient;
  readonly #presence: Presence;
  readonly #host: HostSide;
  #member: Member;
  readonly #events: MemberEvent[] = [];
  #isDigesting = false;
  #ticker: ReturnType<typeof setInterval> | undefined;
  #ticks = 0;
  #isOver = false;
  /** Cancels the etcd watch; undefined while this process is inactive. */
  #stream: AbortController | undefined;
  /** Set once the member is handed over to another process. */
  #moved: MovedMember | undefined;
  /** Keeps the member's clock continuous across a handover. */
  #clockShiftMs = 0;

  constructor(options: EtcdOptions) {
    this.#options = options;
    this.#client = new EtcdClient(options.etcd);
    this.#presence = new Presence({
      provesAbsence: options.provesAbsence,
      gone: (leader) => void this.#client.revoke(leader.lease).catch(() => {}), // the lease expires anyway
    });
    this.#member = initialMember(options.now());
    this.#host = new HostSide(
      { ...options, authKey: () => options.rules().authKey },
      {
        ask: (client, command) => this.#happen({ kind: "ask", client, command }),
        clientGone: (client) => this.#happen({ kind: "client_gone", client }),
        countClients: (count) => this.#happen({ kind: "client_count", count }),
      },
    );
  }

  async start(): Promise<void> {
    await this.#listen();
    await this.#host.delegateIp.releaseStale();
    this.#begin();
    this.#happen({ kind: "start" });
  }

  async #listen(): Promise<void> {
    const { host, port } = this.#options.listen;
    await this.#presence.listen(host, port);
    await this.#host.ipc.listen();
  }

  #begin(): void {
    process.on("exit", this.#host.releaseNow);
    this.#stream = new AbortController();
    void this.#client.watch(() => this.#happen({ kind: "changed" }), this.#stream.signal);
    this.#ticker = setInterval(() => this.#tick(), TICK_MS);
  }

  #cease(): void {
    process.off("exit", this.#host.releaseNow);
    this.#stream?.abort();
    this.#stream = undefined;
    clearInterval(this.#ticker);
  }

  // ---------------------------------------------------------------- handover

  get reasonToStay(): string | undefined {
    if (!this.#host.delegateIp.isSettled) return "the delegate IP is about to come or to go";
    return reasonToStay(this.#member);
  }

  handOver(): MovedMember {
    this.#cease();
    const { rules, etcd } = this.#options;
    const times = { now: this.#now(), movedAt: Date.now() };
    this.#moved = leavingMember(rules(), etcd.prefix, this.#member, times);
    this.#host.answerAll({ kind: "in_transition" });
    this.#presence.shut();
    this.#host.ipc.close();
    return this.#moved;
  }

  async goOn(place: MovedPlace): Promise<void> {
    const { rules, etcd, now, pgpool } = this.#options;
    checkIdentity<Member>(rules(), place, etcd.prefix);
    const moved = await this.#renewed(place);
    await this.#listen();
    this.#moved = undefined;
    this.#clockShiftMs = clockShiftMs(moved, now());
    this.#member = moved.node;
    if (this.isTrueLeader) this.#host.delegateIp.adopt();
    this.#begin();
    this.#happen({ kind: "tick" });
    this.#host.joined("joined");
    pgpool.notify("state_changed");
  }

  /** The other process may have renewed the lease, so check its validity with etcd. */
  async #renewed(moved: MovedMember): Promise<MovedMember> {
    const { lease } = moved.node;
    if (lease === undefined) return moved;
    const sentAt = moved.now + Date.now() - moved.movedAt;
    const answer = await this.#client.ask({ kind: "renew", lease: lease.id });
    if (answer.kind !== "renewed" || answer.seconds === 0) return moved;
    return { ...moved, node: { ...moved.node, lease: { ...lease, sentAt, askedAt: sentAt } } };
  }

  async takeBack(): Promise<void> {
    if (this.#moved !== undefined) await this.goOn(this.#moved);
  }

  async giveBack(tell: () => void): Promise<void> {
    if (this.#moved === undefined) this.handOver();
    tell();
    // Connected peers would consider the member dead if the port had no listener.
    const { host = "127.0.0.1", port } = this.#options.listen;
    await untilListening(host, port, LISTEN_MS);
    this.#leave();
  }

  /** Another process now owns the member and the delegate IP. */
  #leave(): void {
    this.#isOver = true;
    this.#host.delegateIp.leave();
    this.#presence.close();
  }

  #now(): number {
    return this.#options.now() + this.#clockShiftMs;
  }

  // ---------------------------------------------------------------- normal operation

  async untilJoined(): Promise<"joined" | "over"> {
    return await this.#host.untilJoined();
  }

  get isTrueLeader(): boolean {
    return this.#member.state === "LEADER";
  }

  get leaderSince(): number | undefined {
    return this.isTrueLeader ? this.#member.since : undefined;
  }

  get view(): ClusterView {
    const { quorum, backends, store, place, recovery } = this.#member;
    return {
      quorum,
      quarantined: backends.quarantined,
      isFollowing: place !== undefined && store?.isFollowing === true && !this.isTrueLeader,
      recoveryDoubt: recovery?.doubt,
      uninformed: uninformedMembers(this.#member, this.#options.rules().self.id),
    };
  }

  async stop(): Promise<void> {
    if (this.#isOver) return;
    if (this.#moved !== undefined) {
      this.#leave();
      return;
    }
    this.#isOver = true;
    clearInterval(this.#ticker);
    // This may be called from an effect, so let the remaining effects run first.
    await Promise.resolve();
    this.#options.log.write("LOG", "Watchdog is shutting down");
    const { lease } = this.#member;
    this.#happen({ kind: "stop" });
    this.#host.answerAll({ kind: "bad" });
    this.#host.ipc.close();
    this.#host.joined("over");
    // The delegate IP must be down before another pgpool can become the leader.
    await this.#host.delegateIp.settled();
    if (lease !== undefined) await within(this.#client.revoke(lease.id), LEAVE_MS);
    this.#cease();
    this.#presence.close();
  }

  async observe(adopt: Adopt, signal: AbortSignal): Promise<void> {
    const observer = new EtcdObserver(this.#client, this.#options.rules());
    const { adopted, hasLed, store } = this.#member;
    void observer.observe({ adopted, hasLed, revision: store?.revision ?? 0 }, adopt, signal);
    await once(signal, "abort");
    await within(observer.leave(), LEAVE_MS);
  }

  async ask(command: IpcCommand): Promise<Answer> {
    return await this.#host.ask(command);
  }

  /** The leader always holds the lock, and publishes it in a record. */
  async followLock(): Promise<boolean> {
    return this.isTrueLeader;
  }

  showBackends(view: BackendView): void {
    // Send no etcd requests before activation.
    if (this.#stream === undefined) this.#member = { ...this.#member, backends: view };
    else this.#happen({ kind: "backends", view });
  }

  #happen(event: MemberEvent): void {
    if (this.#moved !== undefined) {
      if (event.kind === "ask") this.#host.answer(event.client, { kind: "in_transition" });
      return;
    }
    this.#events.push(event);
    if (this.#isDigesting) return;
    this.#isDigesting = true;
    const { rules } = this.#options;
    try {
      for (let next = this.#events.shift(); next !== undefined; next = this.#events.shift()) {
        const [member, effects] = stepMember(rules(), this.#member, next, this.#now());
        this.#member = member;
        for (const effect of effects) this.#act(effect);
      }
      this.#presence.watch(this.#isOver ? undefined : this.#leader);
    } finally {
      this.#isDigesting = false;
    }
  }

  #act(effect: MemberEffect): void {
    if (effect.kind === "request") {
      const { id, request } = effect;
      void this.#client.ask(request).then((answer) => this.#happen({ kind: "answer", id, answer }));
      return;
    }
    this.#host.act(effect);
    if (effect.kind !== "de_escalate") return;
    void this.#host.delegateIp.settled().then(() => this.#happen({ kind: "released" }));
  }

  #tick(): void {
    this.#happen({ kind: "tick" });
    this.#ticks++;
    if (this.#ticks % LOOK !== 0) return;
    this.#host.countClients();
    const { delegate_ip: address } = this.#options.escalation();
    const { delegateIp } = this.#host;
    if (address !== "" && delegateIp.isSettledUp && !hasAddress(address)) delegateIp.restore();
  }

  /** The leader, if it is another pgpool. */
  get #leader(): Watched | undefined {
    const { state, store } = this.#member;
    if (state !== "STANDBY" || store?.leader === undefined) return undefined;
    const { node: id } = store.leader;
    const record = store.nodes.find((each) => each.id === id);
    const settings = this.#options.rules().remotes.find((each) => each.id === id);
    if (record === undefined || settings === undefined) return undefined;
    return { host: settings.hostname, port: settings.wdPort, lease: record.lease };
  }
}

/** Resolves once the port accepts connections, or on timeout. */
async function untilListening(host: string, port: number, limitMs: number): Promise<void> {
  const end = performance.now() + limitMs;
  const isListening = async () => {
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const socket = connect(port, host, () => resolve(true));
    socket.once("error", () => resolve(false));
    const isThere = await promise;
    socket.destroy();
    return isThere;
  };
  while (!(await isListening()) && performance.now() < end) await delay(LOOK_MS);
}

/** Waits for the work, at most this long, and ignores errors. */
async function within(work: Promise<void>, limitMs: number): Promise<void> {
  const { promise: late, resolve } = Promise.withResolvers<void>();
  const timer = setTimeout(resolve, clampDelay(limitMs));
  await Promise.race([work.catch(() => {}), late]);
  clearTimeout(timer);
}
