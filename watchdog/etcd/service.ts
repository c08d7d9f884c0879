/** Runs the etcd-backed watchdog: drives the state machine (steps.ts) and executes its effects. */

import { once } from "node:events";
import { connect } from "node:net";
import { setTimeout as delay } from "node:timers/promises";
import { withTimeoutOr } from "../../core/base/timer.ts";
import { checkIdentity, clockShiftMs } from "../election/handover.ts";
import type { BackendView, WatchdogResponse } from "../election/node.ts";
import type { ApplyStatus } from "../election/observation.ts";
import { hasAddress } from "../host/delegate_ip.ts";
import {
  type ClusterService,
  type ClusterView,
  HostSide,
  type HostSideOptions,
  type WatchdogHandover,
} from "../host/host_side.ts";
import type { ReplicaFile } from "../network/majority_store.ts";
import type { IpcCommand } from "../protocol/ipc.ts";
import { EtcdClient, type EtcdSettings } from "./client.ts";
import { unconfirmedMembers } from "./detachment.ts";
import { createMemberHandover, handoverBlocker, type MemberHandover } from "./handover.ts";
import { LeaderMonitor, type LeaderMonitorOptions, type WatchedLeader } from "./leader_monitor.ts";
import {
  initialMember,
  type Member,
  type MemberEffect,
  type MemberEvent,
  type MemberRules,
} from "./member.ts";
import { EtcdObserver } from "./observer.ts";
import { EtcdRecordStore } from "./record_store.ts";
import { stepMember } from "./steps.ts";

export type EtcdOptions = Omit<HostSideOptions, "authKey"> & {
  readonly rules: () => MemberRules & { readonly authKey: string };
  readonly etcd: EtcdSettings;
  readonly listen: { readonly host: string | undefined; readonly port: number };
  readonly provesAbsence: LeaderMonitorOptions["provesAbsence"];
  readonly replicaFile?: ReplicaFile | undefined;
  /** Milliseconds of a monotonic clock. */
  readonly now: () => number;
};

const TICK_MS = 250;
const HOST_CHECK_TICKS = 4;
/** Timeout for revoking the lease at shutdown. Otherwise it expires later. */
const REVOKE_TIMEOUT_MS = 2000;
/** How long the new process of a failed upgrade waits for the old one to listen again. */
const LISTEN_WAIT_MS = 3000;
const POLL_MS = 10;

export class EtcdService implements ClusterService {
  readonly synchronousStore: EtcdRecordStore;
  readonly #options: EtcdOptions;
  readonly #client: EtcdClient;
  readonly #leaderMonitor: LeaderMonitor;
  readonly #host: HostSide;
  #member: Member;
  readonly #events: MemberEvent[] = [];
  #isDispatching = false;
  #ticker: ReturnType<typeof setInterval> | undefined;
  #ticks = 0;
  #isStopped = false;
  /** Cancels the etcd watch; undefined while this process is inactive. */
  #stream: AbortController | undefined;
  /** Set once the member is handed over to another process. */
  #handover: MemberHandover | undefined;
  /** Keeps the member's clock continuous across a handover. */
  #clockShiftMs = 0;

  constructor(options: EtcdOptions) {
    this.#options = options;
    this.#client = new EtcdClient(options.etcd);
    this.synchronousStore = new EtcdRecordStore({
      client: this.#client,
      leaderRevision: () =>
        this.isConfirmedLeader ? this.#member.store?.leader?.modified : undefined,
      file: options.replicaFile,
      log: options.log,
    });
    this.#leaderMonitor = new LeaderMonitor({
      provesAbsence: options.provesAbsence,
      onDead: (leader) => void this.#client.revoke(leader.lease).catch(() => {}), // the lease expires anyway
    });
    this.#member = initialMember(options.now());
    this.#host = new HostSide(
      { ...options, authKey: () => options.rules().authKey },
      {
        request: (client, command) => this.#dispatch({ kind: "ask", client, command }),
        clientGone: (client) => this.#dispatch({ kind: "client_gone", client }),
        countClients: (count) => this.#dispatch({ kind: "client_count", count }),
      },
    );
  }

  async start(): Promise<void> {
    await this.#listen();
    await this.#host.delegateIp.releaseStale();
    this.#activate();
    this.#dispatch({ kind: "start" });
  }

  async #listen(): Promise<void> {
    const { host, port } = this.#options.listen;
    await this.#leaderMonitor.listen(host, port);
    await this.#host.ipc.listen();
  }

  #activate(): void {
    process.on("exit", this.#host.releaseNow);
    this.#stream = new AbortController();
    void this.#client.watch(() => this.#dispatch({ kind: "changed" }), this.#stream.signal);
    this.#ticker = setInterval(() => this.#tick(), TICK_MS);
  }

  #deactivate(): void {
    process.off("exit", this.#host.releaseNow);
    this.#stream?.abort();
    this.#stream = undefined;
    clearInterval(this.#ticker);
  }

  // ---------------------------------------------------------------- handover

  get handoverBlocker(): string | undefined {
    if (!this.#host.delegateIp.isSettled) return "the delegate IP is being acquired or released";
    return handoverBlocker(this.#member);
  }

  handOver(): MemberHandover {
    this.#deactivate();
    const { rules, etcd } = this.#options;
    const times = { now: this.#now(), movedAt: Date.now() };
    this.#handover = createMemberHandover(rules(), etcd.prefix, this.#member, times);
    this.#host.respondToAll({ kind: "in_transition" });
    this.#leaderMonitor.stopListening();
    this.#host.ipc.close();
    return this.#handover;
  }

  async resume(place: WatchdogHandover): Promise<void> {
    const { rules, etcd, now, pgpool } = this.#options;
    checkIdentity<Member>(rules(), place, etcd.prefix);
    const moved = await this.#renewLease(place);
    await this.#listen();
    this.#handover = undefined;
    this.#clockShiftMs = clockShiftMs(moved, now());
    this.#member = moved.node;
    if (this.isConfirmedLeader) this.#host.delegateIp.adopt();
    this.#activate();
    this.#dispatch({ kind: "tick" });
    this.#host.joined("joined");
    pgpool.notify("state_changed");
  }

  /** The other process may have renewed the lease, so check its validity with etcd. */
  async #renewLease(moved: MemberHandover): Promise<MemberHandover> {
    const { lease } = moved.node;
    if (lease === undefined) return moved;
    const sentAt = moved.now + Date.now() - moved.movedAt;
    const answer = await this.#client.send({ kind: "renew", lease: lease.id });
    if (answer.kind !== "renewed" || answer.seconds === 0) return moved;
    return { ...moved, node: { ...moved.node, lease: { ...lease, sentAt, askedAt: sentAt } } };
  }

  async cancelHandover(): Promise<void> {
    if (this.#handover !== undefined) await this.resume(this.#handover);
  }

  async handBack(notify: () => void): Promise<void> {
    if (this.#handover === undefined) this.handOver();
    notify();
    // Connected peers would consider the member dead if the port had no listener.
    const { host = "127.0.0.1", port } = this.#options.listen;
    await waitForListener(host, port, LISTEN_WAIT_MS);
    this.#relinquish();
  }

  /** Another process now owns the member and the delegate IP. */
  #relinquish(): void {
    this.#isStopped = true;
    this.#host.delegateIp.disown();
    this.#leaderMonitor.close();
  }

  #now(): number {
    return this.#options.now() + this.#clockShiftMs;
  }

  // ---------------------------------------------------------------- normal operation

  async waitUntilJoined(): Promise<"joined" | "over"> {
    return await this.#host.waitUntilJoined();
  }

  get isConfirmedLeader(): boolean {
    return this.#member.state === "LEADER";
  }

  get leaderSince(): number | undefined {
    return this.isConfirmedLeader ? this.#member.since : undefined;
  }

  get view(): ClusterView {
    const { quorum, backends, store, place, recovery } = this.#member;
    return {
      quorum,
      quarantined: backends.quarantined,
      isFollowing: place !== undefined && store?.isFollowing === true && !this.isConfirmedLeader,
      unquiescedNode: recovery?.doubt,
      unconfirmed: unconfirmedMembers(this.#member, this.#options.rules().self.id),
    };
  }

  async stop(): Promise<void> {
    if (this.#isStopped) return;
    if (this.#handover !== undefined) {
      this.#relinquish();
      return;
    }
    this.#isStopped = true;
    clearInterval(this.#ticker);
    // This may be called from an effect, so let the remaining effects run first.
    await Promise.resolve();
    this.#options.log.write("LOG", "Watchdog is shutting down");
    const { lease } = this.#member;
    this.#dispatch({ kind: "stop" });
    this.#host.respondToAll({ kind: "bad" });
    this.#host.ipc.close();
    this.#host.joined("over");
    // The delegate IP must be down before another pgpool can become the leader.
    await this.#host.delegateIp.settled();
    if (lease !== undefined) await waitAtMost(this.#client.revoke(lease.id), REVOKE_TIMEOUT_MS);
    this.#deactivate();
    this.#leaderMonitor.close();
  }

  async observe(adopt: ApplyStatus, signal: AbortSignal): Promise<void> {
    const observer = new EtcdObserver(this.#client, this.#options.rules());
    const { adopted, hasLed, store } = this.#member;
    void observer.observe({ adopted, hasLed, revision: store?.revision ?? 0 }, adopt, signal);
    await once(signal, "abort");
    await waitAtMost(observer.leave(), REVOKE_TIMEOUT_MS);
  }

  async request(command: IpcCommand): Promise<WatchdogResponse> {
    return await this.#host.request(command);
  }

  /** The leader always holds the lock, and publishes it in a record. */
  async followLock(): Promise<boolean> {
    return this.isConfirmedLeader;
  }

  updateBackends(view: BackendView): void {
    // Send no etcd requests before activation.
    if (this.#stream === undefined) this.#member = { ...this.#member, backends: view };
    else this.#dispatch({ kind: "backends", view });
  }

  #dispatch(event: MemberEvent): void {
    if (this.#handover !== undefined) {
      if (event.kind === "ask") this.#host.answer(event.client, { kind: "in_transition" });
      return;
    }
    this.#events.push(event);
    if (this.#isDispatching) return;
    this.#isDispatching = true;
    const { rules } = this.#options;
    try {
      for (let next = this.#events.shift(); next !== undefined; next = this.#events.shift()) {
        const [member, effects] = stepMember(rules(), this.#member, next, this.#now());
        this.#member = member;
        for (const effect of effects) this.#applyEffect(effect);
      }
      this.#leaderMonitor.watch(this.#isStopped ? undefined : this.#leader);
    } finally {
      this.#isDispatching = false;
    }
  }

  #applyEffect(effect: MemberEffect): void {
    if (effect.kind === "request") {
      const { id, request } = effect;
      void this.#client.send(request).then((answer) => {
        if (answer.kind === "written" && this.#stream !== undefined)
          void this.synchronousStore.observe(answer.contents);
        this.#dispatch({ kind: "answer", id, answer });
      });
      return;
    }
    this.#host.applyEffect(effect);
    if (effect.kind !== "de_escalate") return;
    void this.#host.delegateIp.settled().then(() => this.#dispatch({ kind: "released" }));
  }

  #tick(): void {
    this.#dispatch({ kind: "tick" });
    this.#ticks++;
    if (this.#ticks % HOST_CHECK_TICKS !== 0) return;
    this.#host.countClients();
    const { delegate_ip: address } = this.#options.escalation();
    const { delegateIp } = this.#host;
    if (address !== "" && delegateIp.isSettledUp && !hasAddress(address)) delegateIp.restore();
  }

  /** The leader, if it is another pgpool. */
  get #leader(): WatchedLeader | undefined {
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
async function waitForListener(host: string, port: number, timeoutMs: number): Promise<void> {
  const end = performance.now() + timeoutMs;
  const isListening = async () => {
    const { promise, resolve } = Promise.withResolvers<boolean>();
    const socket = connect(port, host, () => resolve(true));
    socket.once("error", () => resolve(false));
    const connected = await promise;
    socket.destroy();
    return connected;
  };
  while (!(await isListening()) && performance.now() < end) await delay(POLL_MS);
}

/** Ignores errors. */
const waitAtMost = (work: Promise<void>, timeoutMs: number): Promise<void> =>
  withTimeoutOr(work, timeoutMs, undefined).catch(() => {});
