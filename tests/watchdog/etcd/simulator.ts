/**
 * pgpools that keep their cluster's state in etcd, in a simulation. The transitions are the real
 * ones; etcd, the network to it, clocks, health checks, backends and the delegate IP are simulated,
 * in virtual time from one seed.
 */

import { attachAfterQuorum, syncBackends } from "../../../watchdog/election/backends.ts";
import { requesterAction } from "../../../watchdog/election/consensus.ts";
import type { Notice, WatchdogResponse } from "../../../watchdog/election/node.ts";
import { createMemberHandover, handoverBlocker } from "../../../watchdog/etcd/handover.ts";
import {
  initialMember,
  type Member,
  type MemberEffect,
  type MemberEvent,
  type MemberRules,
} from "../../../watchdog/etcd/member.ts";
import { stepMember } from "../../../watchdog/etcd/steps.ts";
import { type StoreRequest, type StoreResponse, storeOf } from "../../../watchdog/etcd/store.ts";
import { NO_SECRETS, REQUEST_FLAGS } from "../../../watchdog/protocol/bodies.ts";
import type { IpcCommand } from "../../../watchdog/protocol/ipc.ts";
import { randomOf } from "../../random.ts";
import { initialRules, poolConfigOf } from "../simulation/config.ts";
import { VirtualTime } from "../simulation/time.ts";
import { MockEtcd } from "./mock_etcd.ts";

const TICK_MS = 250;
const HEALTH_CHECK_MS = 5000;
/** How long the commands of the delegate IP take. */
export const VIP_MS = 1000;
/** A request that is not answered has failed then. */
const PATIENCE_MS = 3000;
const LEASE_S = 6;
/** A failover takes no longer than this. */
const FAILOVER_MS = 6000;
/**
 * For so long a vote may count though an operator has attached the backend since: it is on its way, waits for
 * others, and for another failover to end.
 */
const VOTE_MS = PATIENCE_MS + 17_000 * 1.05 + FAILOVER_MS;

export type EtcdSimulatorOptions = {
  readonly seed: number;
  readonly nodes: number;
  /** How much faster or slower than time itself a node's clock may run. */
  readonly drift: number;
};

export type EtcdHost = {
  readonly id: number;
  readonly rules: MemberRules;
  readonly clockRate: number;
  member: Member | undefined;
  life: number;
  paused: boolean;
  resumedAt: number;
  readonly postponed: (() => void)[];
  /** What it sends arrives, and what is sent to it. */
  sends: boolean;
  hears: boolean;
  statuses: number[];
  quarantined: number[];
  primary: number;
  quarantinedPrimary: number | undefined;
  /** What is to be done to backends, one after the other; it is at work on one more. */
  readonly jobs: Job[];
  isBusy: boolean;
  readonly requested: Map<number, (response: WatchdogResponse) => void>;
  vip: boolean;
  vipOrder: number;
  isHeld: boolean;
  /** A backend that it copies, and whose clients could have written since. */
  recovery: { since: number | undefined; readonly writers: Map<number, number> } | undefined;
};

/** Calls back when it is done. */
type Job = (done: () => void) => void;

export type Failover = {
  readonly host: number;
  readonly backend: number;
  readonly incident: number;
  readonly voters: readonly number[];
  /** When this one began to lead. */
  readonly leaderSince: number;
  /** etcd says that it was done before. */
  readonly isDone: boolean;
};

export class EtcdSimulator {
  readonly time = new VirtualTime();
  readonly random: () => number;
  readonly etcd: MockEtcd;
  readonly hosts: EtcdHost[];
  readonly backendsUp = [true, true];
  readonly trace: string[] = [];
  readonly failovers: Failover[] = [];
  readonly requests: {
    readonly at: number;
    readonly by: number;
    readonly backend: number;
    readonly incident: number;
  }[] = [];
  readonly recovered: { readonly by: number; readonly writers: readonly number[] }[] = [];
  doubted = 0;
  delayMs = 5;
  loss = 0;
  readonly #attached = [0, 0];
  #clients = 0;

  constructor({ seed, nodes, drift }: EtcdSimulatorOptions) {
    this.random = randomOf(seed);
    this.etcd = new MockEtcd(this.time, () => this.#watch());
    this.hosts = Array.from({ length: nodes }, (_, id) => ({
      id,
      rules: rulesOf(id, nodes),
      clockRate: 1 + drift * (2 * this.random() - 1),
      member: undefined,
      life: 0,
      paused: false,
      resumedAt: 0,
      postponed: [],
      sends: true,
      hears: true,
      statuses: [2, 2],
      quarantined: [],
      primary: 0,
      quarantinedPrimary: undefined,
      jobs: [],
      isBusy: false,
      requested: new Map(),
      vip: false,
      vipOrder: 0,
      isHeld: false,
      recovery: undefined,
    }));
    const expire = () => {
      this.etcd.expire();
      this.time.after(500, expire);
    };
    expire();
  }

  record(text: string): void {
    this.trace.push(`${(this.time.now / 1000).toFixed(3).padStart(9)}  ${text}`);
  }

  hostOf(id: number): EtcdHost {
    const host = this.hosts[id];
    if (host === undefined) throw new Error(`no host ${id}`);
    return host;
  }

  // ---------------------------------------------------------------- what befalls hosts

  start(id: number): void {
    const host = this.hostOf(id);
    if (host.member !== undefined) return;
    this.record(`n${id} starts`);
    host.life++;
    host.paused = false;
    host.postponed.length = 0;
    host.requested.clear();
    host.jobs.length = 0;
    host.isBusy = false;
    host.quarantined = [];
    host.quarantinedPrimary = undefined;
    host.member = initialMember(this.#clock(host));
    this.#showBackends(host);
    this.#dispatch(host, { kind: "start" });
    this.#every(host, TICK_MS, () => this.#dispatch(host, { kind: "tick" }));
    this.#every(host, HEALTH_CHECK_MS, () => this.#healthCheck(host));
  }

  /** The process dies; whoever guards the address takes it off, and ends the lease if it can. */
  crash(id: number, isGuarded: boolean): void {
    const host = this.hostOf(id);
    const { member } = host;
    if (member === undefined) return;
    this.record(`n${id} crashes${isGuarded ? "" : " with its host"}`);
    host.member = undefined;
    host.life++;
    host.vip = false;
    host.vipOrder++;
    host.isHeld = false;
    host.recovery = undefined;
    const { lease } = member;
    if (isGuarded && lease !== undefined) this.#deliver(host, () => this.etcd.revoke(lease.id));
  }

  stop(id: number): void {
    const host = this.hostOf(id);
    if (host.member === undefined || host.paused) return;
    this.record(`n${id} is stopped`);
    this.#dispatch(host, { kind: "stop" });
    this.crash(id, true);
  }

  /** Another process goes on as this member, if it may; as EtcdService has it. */
  upgrade(id: number): void {
    const host = this.hostOf(id);
    const { member, rules } = host;
    if (member === undefined || host.paused || host.isBusy) return;
    const isSettled = host.vip === (member.state === "LEADER");
    if (!isSettled || handoverBlocker(member) !== undefined) return;
    this.record(`n${id} goes on in another process`);
    const moved = createMemberHandover(rules, "/p/", member, {
      now: this.#clock(host),
      movedAt: 0,
    });
    host.member = JSON.parse(JSON.stringify(moved)).node as Member;
    const waiting = [...host.requested.values()];
    host.requested.clear();
    for (const response of waiting) response({ kind: "in_transition" });
    for (const backend of host.quarantined) host.statuses[backend] = 1;
    host.quarantined = [];
    host.quarantinedPrimary = undefined;
    this.#dispatch(host, { kind: "tick" });
    this.#showBackends(host);
    this.#notice(host, "state_changed");
  }

  pause(id: number): void {
    const host = this.hostOf(id);
    if (host.member === undefined || host.paused) return;
    this.record(`n${id} is paused`);
    host.paused = true;
  }

  resume(id: number): void {
    const host = this.hostOf(id);
    if (!host.paused) return;
    this.record(`n${id} goes on`);
    host.paused = false;
    host.resumedAt = this.time.now;
    for (const act of host.postponed.splice(0)) act();
  }

  /** Runs now, or when the host goes on; not at all in another life. */
  #in(host: EtcdHost, life: number, act: () => void): void {
    if (host.life !== life || host.member === undefined) return;
    if (host.paused) host.postponed.push(() => this.#in(host, life, act));
    else act();
  }

  #every(host: EtcdHost, ms: number, act: () => void): void {
    const { life } = host;
    let isWaiting = false;
    const again = () => {
      if (host.life !== life || host.member === undefined) return;
      this.time.after(ms / host.clockRate, again);
      if (isWaiting) return;
      isWaiting = true;
      this.#in(host, life, () => {
        isWaiting = false;
        act();
      });
    };
    this.time.after((ms / host.clockRate) * this.random(), again);
  }

  #clock(host: EtcdHost): number {
    return this.time.now * host.clockRate;
  }

  // ---------------------------------------------------------------- etcd

  #delay(): number {
    return this.delayMs * (0.5 + this.random());
  }

  /** Whether it arrives. */
  #deliver(host: EtcdHost, act: () => void): boolean {
    if (!host.sends || this.random() < this.loss) return false;
    this.time.after(this.#delay(), act);
    return true;
  }

  #request(host: EtcdHost, id: number, request: StoreRequest): void {
    const { life } = host;
    const response = (given: StoreResponse) =>
      this.#in(host, life, () => this.#dispatch(host, { kind: "answer", id, answer: given }));
    const { now } = this.time;
    const lose = () =>
      this.time.after(PATIENCE_MS + now - this.time.now, () =>
        response({ kind: "failed", why: "no answer" }),
      );
    const isSent = this.#deliver(host, () => {
      const given = this.etcd.responseTo(request);
      if (given === undefined || !host.hears || this.random() < this.loss) return lose();
      this.time.after(this.#delay(), () => response(given));
    });
    if (!isSent) lose();
  }

  #watch(): void {
    for (const host of this.hosts) {
      const { life } = host;
      if (!host.hears || this.random() < this.loss) continue;
      this.time.after(this.#delay(), () =>
        this.#in(host, life, () => this.#dispatch(host, { kind: "changed" })),
      );
    }
  }

  // ---------------------------------------------------------------- events and effects

  #dispatch(host: EtcdHost, event: MemberEvent): void {
    if (host.member === undefined) return;
    const before = host.member.state;
    const [member, effects] = stepMember(host.rules, host.member, event, this.#clock(host));
    host.member = member;
    if (member.state !== before) this.record(`n${host.id} ${before} -> ${member.state}`);
    for (const effect of effects) this.#act(host, effect);
  }

  #act(host: EtcdHost, effect: MemberEffect): void {
    switch (effect.kind) {
      case "request":
        this.#request(host, effect.id, effect.request);
        return;
      case "answer": {
        const waiting = host.requested.get(effect.client);
        host.requested.delete(effect.client);
        waiting?.(effect.answer);
        return;
      }
      case "escalate":
      case "de_escalate":
        this.#moveVip(host, effect.kind === "escalate");
        return;
      case "notify":
        this.#notice(host, effect.notice);
        return;
      case "failover":
        this.#execute(host, effect.nodes);
        return;
      case "enter_recovery":
        this.#hold(host);
        return;
      case "leave_recovery":
        host.isHeld = false;
        this.record(`n${host.id} lets its clients in`);
        return;
      default:
    }
  }

  #moveVip(host: EtcdHost, up: boolean): void {
    const order = ++host.vipOrder;
    const { life } = host;
    this.time.after(VIP_MS, () => {
      if (host.vipOrder !== order) return;
      host.vip = up;
      if (!up) this.#in(host, life, () => this.#dispatch(host, { kind: "released" }));
    });
  }

  #ask(host: EtcdHost, command: IpcCommand, then: (response: WatchdogResponse) => void): void {
    const client = ++this.#clients;
    host.requested.set(client, then);
    this.#dispatch(host, { kind: "ask", client, command });
  }

  // ---------------------------------------------------------------- backends

  #showBackends(host: EtcdHost): void {
    const { quarantined, quarantinedPrimary, primary } = host;
    const statuses = host.statuses.map((status, id) => (quarantined.includes(id) ? 1 : status));
    const view = { status: { statuses, primary }, quarantined, quarantinedPrimary };
    this.#dispatch(host, { kind: "backends", view });
  }

  #healthCheck(host: EtcdHost): void {
    for (const [id, isUp] of this.backendsUp.entries()) {
      if (isUp && host.quarantined.includes(id)) this.#release(host, [id]);
      if (!isUp && host.statuses[id] !== 3) this.#requestDetach(host, id, REQUEST_FLAGS.switchover);
    }
  }

  #requestDetach(host: EtcdHost, backend: number, flags: number): void {
    const name = "DEGENERATE_BACKEND_REQUEST";
    this.requests.push({
      at: this.time.now,
      by: host.id,
      backend,
      incident: this.incidentOf(backend),
    });
    const call = { ...NO_SECRETS, name, flags, nodes: [backend] };
    this.#ask(host, { kind: "failover", call }, (response) => {
      if (response.kind !== "failover_result") return;
      const action = requesterAction(name, response.result);
      if (action === "execute") this.#execute(host, [backend]);
      if (action === "quarantine") this.#quarantine(host, backend);
    });
  }

  #enqueue(host: EtcdHost, job: Job): void {
    host.jobs.push(job);
    if (!host.isBusy) this.#next(host);
  }

  #next(host: EtcdHost): void {
    const job = host.jobs.shift();
    host.isBusy = job !== undefined;
    job?.(() => this.#next(host));
  }

  #quarantine(host: EtcdHost, backend: number): void {
    this.#enqueue(host, (done) => {
      this.#exclude(host, backend);
      done();
    });
  }

  #exclude(host: EtcdHost, backend: number): void {
    if (host.statuses[backend] === 3) return;
    host.quarantined = [...host.quarantined, backend];
    host.statuses[backend] = 3;
    if (host.primary === backend) {
      host.quarantinedPrimary = backend;
      host.primary = -1;
    }
    this.#showBackends(host);
  }

  #release(host: EtcdHost, backends: readonly number[]): void {
    this.#enqueue(host, (done) => {
      this.#readmit(
        host,
        backends.filter((id) => host.quarantined.includes(id)),
      );
      done();
    });
  }

  #readmit(host: EtcdHost, backends: readonly number[]): void {
    for (const id of backends) {
      host.statuses[id] = 1;
      if (host.quarantinedPrimary !== id) continue;
      host.primary = id;
      host.quarantinedPrimary = undefined;
    }
    host.quarantined = host.quarantined.filter((id) => !backends.includes(id));
    this.#showBackends(host);
    this.#indicate(host, false);
  }

  #execute(host: EtcdHost, requested: readonly number[]): void {
    const leaderSince = host.member?.since;
    this.#enqueue(host, (done) => {
      const { life } = host;
      // The queue of failovers turns away what another leader may have done, and what is done already.
      if (host.member?.since !== leaderSince) return done();
      const backends = requested.filter(
        (id) => host.statuses[id] !== 3 || host.quarantined.includes(id),
      );
      if (backends.length === 0) return done();
      this.#indicate(host, true);
      this.#begin(host, backends);
      this.time.after(FAILOVER_MS * this.random(), () =>
        this.#in(host, life, () => {
          this.#end(host, backends);
          done();
        }),
      );
    });
  }

  #begin(host: EtcdHost, backends: readonly number[]): void {
    for (const backend of backends) {
      const incident = this.incidentOf(backend);
      const requested = this.requests.filter(
        (each) =>
          each.backend === backend &&
          (each.incident === incident || each.at >= this.time.now - VOTE_MS),
      );
      const voters = [...new Set(requested.map(({ by }) => by))];
      const received = storeOf(this.etcd.contents).backends;
      this.failovers.push({
        host: host.id,
        backend,
        incident,
        voters,
        leaderSince: host.member?.since ?? 0,
        isDone: received?.statuses[backend] === 3,
      });
      this.record(`n${host.id} fails over backend ${backend}`);
    }
  }

  #end(host: EtcdHost, backends: readonly number[]): void {
    for (const backend of backends) {
      host.statuses[backend] = 3;
      host.quarantined = host.quarantined.filter((id) => id !== backend);
      if (host.quarantinedPrimary === backend) host.quarantinedPrimary = undefined;
      if (host.primary === backend || host.primary === -1) {
        host.primary = host.statuses.findIndex((status) => status !== 3);
      }
    }
    this.#showBackends(host);
    this.#indicate(host, false);
  }

  #indicate(host: EtcdHost, begins: boolean): void {
    if (host.member?.state !== "LEADER") return;
    this.#ask(host, { kind: "failover_indication", begins }, () => {});
  }

  /** How often an operator has attached it. */
  incidentOf(backend: number): number {
    return this.#attached[backend] ?? 0;
  }

  /** An operator's word at the leader; false when there is none, or it is at work. */
  attach(backend: number): boolean {
    const leader = this.hosts.find(({ member, paused }) => member?.state === "LEADER" && !paused);
    if (leader === undefined || leader.isBusy) return false;
    this.#attached[backend] = this.incidentOf(backend) + 1;
    leader.statuses[backend] = 1;
    leader.quarantined = leader.quarantined.filter((id) => id !== backend);
    if (leader.primary < 0) leader.primary = backend;
    this.#showBackends(leader);
    this.#indicate(leader, false);
    return true;
  }

  #notice(host: EtcdHost, notice: Notice): void {
    switch (notice) {
      case "state_changed":
      case "sync_backends":
        this.#sync(host);
        return;
      case "quorum_changed":
        if (host.member?.state !== "LEADER") return;
        this.#release(host, attachAfterQuorum(host.member.quorum, host.quarantined).nodes);
        return;
      case "revote_quarantined":
        for (const id of host.quarantined) this.#requestDetach(host, id, REQUEST_FLAGS.update);
    }
  }

  #sync(host: EtcdHost): void {
    const request = { ...NO_SECRETS, type: "BackendStatus" };
    this.#ask(host, { kind: "leader_data", request }, (response) => {
      if (response.kind !== "backend_status") return;
      const { status } = response;
      this.#enqueue(host, (done) => {
        const sync = syncBackends(host, status, true);
        host.statuses = sync.statuses.map((each) => (each === "down" ? 3 : 1));
        host.quarantined = [];
        host.quarantinedPrimary = undefined;
        host.primary = sync.primary;
        this.#showBackends(host);
        this.#indicate(host, false);
        done();
      });
    });
  }

  // ---------------------------------------------------------------- online recovery

  #hold(host: EtcdHost): void {
    host.isHeld = true;
    this.record(`n${host.id} holds its clients`);
    const { life } = host;
    this.#dispatch(host, { kind: "client_count", count: 1 });
    this.time.after(3000 * this.random(), () =>
      this.#in(host, life, () => this.#dispatch(host, { kind: "client_count", count: 0 })),
    );
  }

  recover(id: number, copyMs: number): void {
    const host = this.hostOf(id);
    if (host.member === undefined || host.paused || host.recovery !== undefined) return;
    this.record(`n${id} recovers a backend`);
    const recovery = { since: undefined as number | undefined, writers: new Map<number, number>() };
    host.recovery = recovery;
    const { life } = host;
    const call = (name: string, then: (response: WatchdogResponse) => void) =>
      this.#ask(
        host,
        {
          kind: "recovery",
          call: { ...NO_SECRETS, name, flags: id + 1 + this.#clients * 8, nodes: [] },
        },
        then,
      );
    const end = () => {
      host.recovery = undefined;
      call("END_RECOVERY", () => {});
    };
    call("START_RECOVERY", ({ kind }) => {
      if (kind !== "ok") return end();
      this.record(`n${id} copies it`);
      recovery.since = this.time.now;
      this.time.after(copyMs, () =>
        this.#in(host, life, () =>
          call("CONFIRM_RECOVERY", (response) => {
            const isSound = response.kind === "ok";
            this.record(`n${id} has copied it, ${isSound ? "and attaches it" : "in doubt"}`);
            // Nobody can know of those that were out of sight when etcd answered, or until they ended.
            const seen = host.member?.store?.nodes ?? [];
            const writers = [...recovery.writers]
              .filter(([writer, life]) => this.hostOf(writer).life === life)
              .map(([writer]) => writer)
              .filter((writer) => seen.some(({ id: each }) => each === writer));
            if (isSound) this.recovered.push({ by: id, writers });
            else this.doubted++;
            end();
          }),
        ),
      );
    });
  }

  /** Whose clients can write while a backend is copied: all that are not held, whoever knows them. */
  checkWriters(): void {
    for (const { recovery, id } of this.hosts) {
      if (recovery?.since === undefined) continue;
      for (const other of this.hosts) {
        if (other.id === id || other.paused || other.isHeld || other.member === undefined) continue;
        if (other.member.state !== "JOINING") recovery.writers.set(other.id, other.life);
      }
    }
  }
}

export function rulesOf(id: number, nodes: number): MemberRules {
  const settings = (n: number) => ({
    id: n,
    hostname: `10.0.0.${n}`,
    wdPort: 9000,
    pgpoolPort: 9999,
  });
  const others = Array.from({ length: nodes }, (_, n) => n).filter((n) => n !== id);
  return {
    self: {
      ...settings(id),
      nodeName: `10.0.0.${id}:9999 Linux sim`,
      delegateIp: "10.0.0.100",
      priority: 1 + (id % 3),
      pgpoolVersion: "4.6.0",
    },
    remotes: others.map(settings),
    ...initialRules,
    config: poolConfigOf(id, nodes, 2),
    leaseSeconds: LEASE_S,
    breaksTies: false,
    discardsStatus: false,
  };
}
