/** Injects seeded faults into pgpools and etcd, then heals them, checking invariants throughout. */

import { randomOf } from "../../random.ts";
import { Attachments } from "./attachments.ts";
import { EtcdSimulator, VIP_MS } from "./simulator.ts";

const TROUBLE_MS = 180_000;
const AGREE_WITHIN_MS = 60_000;
const LAST_MS = 45_000;
/** After this the last recovery is over, and nobody is held by it any more. */
const HELD_MAX_MS = 120_000;
/** A node that was stopped looks at the clock first, and its command takes the address off. */
const AFTER_PAUSE_MS = VIP_MS + 1500;

export type EtcdRun = {
  readonly failure: string | undefined;
  readonly trace: readonly string[];
  readonly agreedAfterMs: number;
  readonly failovers: number;
  readonly recovered: number;
  readonly doubted: number;
};

/** `driftMax`: how much faster or slower than time itself a clock may run. */
export function simulateEtcd(seed: number, driftMax = 0.05): EtcdRun {
  const random = randomOf(seed * 7919 + 1);
  const nodes = 3 + Math.floor(random() * 3);
  const drift = random() < 0.5 ? 0 : driftMax;
  const sim = new EtcdSimulator({ seed, nodes, drift });
  let agreedAfterMs = 0;
  let judged = 0;
  const attachments = new Attachments(sim);
  const check = () => {
    judged = judge(sim, judged);
    attachments.check();
  };
  let failure: string | undefined;
  try {
    for (const { id } of sim.hosts) sim.time.after(random() * 8000, () => sim.start(id));
    sim.time.run(10_000, check);
    while (sim.time.now < TROUBLE_MS) {
      sim.time.run(sim.time.now + random() * 15_000, check);
      befall(sim, random);
    }
    makePeace(sim);
    const peaceAt = sim.time.now;
    for (;;) {
      sim.time.run(sim.time.now + 1000, check);
      agreedAfterMs = sim.time.now - peaceAt;
      for (const [id, isUp] of sim.backendsUp.entries()) {
        if (!isUp && sim.attach(id)) sim.backendsUp[id] = true;
      }
      const why = disagreement(sim);
      if (why === undefined) break;
      if (agreedAfterMs >= AGREE_WITHIN_MS) throw new Error(`no agreement: ${why}`);
    }
    sim.time.run(sim.time.now + LAST_MS, check);
    const why = disagreement(sim);
    if (why !== undefined) throw new Error(`agreement did not last: ${why}`);
    const heldUntil = sim.time.now + HELD_MAX_MS;
    const isUnderWay = () =>
      sim.hosts.some(({ isHeld, recovery }) => isHeld || recovery !== undefined);
    while (isUnderWay() && sim.time.now < heldUntil) {
      sim.time.run(sim.time.now + 1000, check);
    }
    const held = sim.hosts.filter(({ isHeld }) => isHeld).map(({ id }) => `n${id}`);
    if (held.length > 0) throw new Error(`held for ever: ${held.join(" ")}`);
  } catch (error) {
    failure = error instanceof Error ? error.message : String(error);
  }
  const { trace, failovers, recovered, doubted } = sim;
  return {
    failure,
    trace,
    agreedAfterMs,
    failovers: failovers.length,
    recovered: recovered.length,
    doubted,
  };
}

/** @throws Error that says what is broken */
function judge(sim: EtcdSimulator, judged: number): number {
  const { hosts, time, failovers, recovered } = sim;
  let leader: number | undefined;
  let holder: number | undefined;
  for (const { id, member, paused, resumedAt, vip } of hosts) {
    // What a stopped process believes harms nobody until it goes on; its address cannot be taken away.
    const isAwake = !paused && (resumedAt === 0 || time.now - resumedAt > AFTER_PAUSE_MS);
    if (member === undefined || !isAwake) continue;
    if (member.state === "LEADER") {
      if (leader !== undefined) throw new Error(`n${leader} and n${id} lead`);
      leader = id;
    }
    if (!vip) continue;
    if (holder !== undefined) throw new Error(`n${holder} and n${id} hold the delegate IP`);
    holder = id;
  }
  const majority = Math.floor(hosts.length / 2) + 1;
  for (let at = judged; at < failovers.length; at++) {
    const created = failovers[at];
    if (created === undefined) break;
    const what = `n${created.host}'s failover of backend ${created.backend}`;
    if (created.voters.length < majority)
      throw new Error(`${what} with the votes of ${created.voters}`);
    const isAgain = failovers
      .slice(0, at)
      .some(
        (each) =>
          each.host === created.host &&
          each.leaderSince === created.leaderSince &&
          each.backend === created.backend &&
          each.incident === created.incident,
      );
    // A leader that is lost in the midst of it has a successor who does it.
    if (isAgain || created.isDone) throw new Error(`${what} twice`);
  }
  sim.checkWriters();
  const written = recovered.find(({ writers }) => writers.length > 0);
  if (written !== undefined) {
    const who = written.writers.map((id) => `n${id}`).join(" and ");
    throw new Error(`${who} let clients write while n${written.by} recovered a backend`);
  }
  return failovers.length;
}

/** Undefined once all agree; else what they do not agree on. */
function disagreement({ hosts }: EtcdSimulator): string | undefined {
  const leaders = hosts.filter(({ member }) => member?.state === "LEADER");
  const [leader] = leaders;
  if (leader === undefined || leaders.length > 1) return `${leaders.length} leaders`;
  if (!leader.vip) return "the delegate IP is nowhere";
  for (const { id, member, statuses, quarantined } of hosts) {
    if (id === leader.id) continue;
    if (member?.state !== "STANDBY") return `n${id} is ${member?.state ?? "down"}`;
    const isAlike = statuses.every((status, at) => (status === 3) === (leader.statuses[at] === 3));
    if (!isAlike || quarantined.length > 0) return `n${id} sees other backends`;
  }
  return undefined;
}

function befall(sim: EtcdSimulator, random: () => number): void {
  const { hosts, etcd } = sim;
  const any = () => Math.floor(random() * hosts.length);
  const cut = (sends: boolean, hears: boolean) => {
    const host = sim.hostOf(any());
    sim.record(`n${host.id} ${sends ? "hears nothing of etcd" : "is cut off from etcd"}`);
    host.sends = sends;
    host.hears = hears;
  };
  const kinds = [
    () => cut(false, false),
    () => cut(true, false),
    () => cut(false, true),
    () => heal(sim),
    () => heal(sim),
    () => sim.crash(any(), random() < 0.6),
    () => sim.stop(any()),
    () => sim.pause(any()),
    () => sim.upgrade(any()),
    () => resume(sim),
    () => resume(sim),
    () => {
      sim.record("etcd has no quorum");
      etcd.isDown = true;
      sim.time.after(random() * 12_000, () => etcd.comeBack());
    },
    () => {
      sim.delayMs = random() < 0.5 ? 5 : 400;
      sim.loss = random() < 0.5 ? 0 : 0.1;
      sim.record(`delay ${sim.delayMs}, loss ${sim.loss}`);
    },
    () => toggleBackend(sim, Math.floor(random() * 2)),
    () => toggleBackend(sim, Math.floor(random() * 2)),
    () => sim.recover(any(), 2000 + random() * 60_000),
    () => sim.recover(any(), 2000 + random() * 60_000),
  ];
  kinds[Math.floor(random() * kinds.length)]?.();
}

function heal(sim: EtcdSimulator): void {
  sim.record("all reach etcd");
  for (const host of sim.hosts) {
    host.sends = true;
    host.hears = true;
  }
}

function resume(sim: EtcdSimulator): void {
  for (const { id, member } of sim.hosts) {
    if (member === undefined) sim.start(id);
    else sim.resume(id);
  }
}

function toggleBackend(sim: EtcdSimulator, backend: number): void {
  const isUp = sim.backendsUp[backend] === true;
  if (!isUp && !sim.attach(backend)) return;
  sim.record(`backend ${backend} ${isUp ? "fails" : "is back"}`);
  sim.backendsUp[backend] = !isUp;
}

function makePeace(sim: EtcdSimulator): void {
  sim.record("peace");
  sim.delayMs = 5;
  sim.loss = 0;
  sim.etcd.comeBack();
  heal(sim);
  resume(sim);
}
