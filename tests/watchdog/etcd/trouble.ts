/** Injects seeded faults into pgpools and etcd, then heals them, checking invariants throughout. */

import { randomOf } from "../../random.ts";
import { Attachments } from "./attachments.ts";
import { EtcdWorld, VIP_MS } from "./world.ts";

const TROUBLE_MS = 180_000;
const AGREE_WITHIN_MS = 60_000;
const LAST_MS = 45_000;
/** After this the last recovery is over, and nobody is held by it any more. */
const HELD_MAX_MS = 120_000;
/** A node that was stopped looks at the clock first, and its command takes the address off. */
const AFTER_PAUSE_MS = VIP_MS + 1500;

export type EtcdRun = {
  readonly failure: string | undefined;
  readonly story: readonly string[];
  readonly agreedAfterMs: number;
  readonly failovers: number;
  readonly recovered: number;
  readonly doubted: number;
};

/** `driftMax`: how much faster or slower than time itself a clock may run. */
export function playEtcd(seed: number, driftMax = 0.05): EtcdRun {
  const random = randomOf(seed * 7919 + 1);
  const nodes = 3 + Math.floor(random() * 3);
  const drift = random() < 0.5 ? 0 : driftMax;
  const world = new EtcdWorld({ seed, nodes, drift });
  let agreedAfterMs = 0;
  let judged = 0;
  const attachments = new Attachments(world);
  const check = () => {
    judged = judge(world, judged);
    attachments.check();
  };
  let failure: string | undefined;
  try {
    for (const { id } of world.hosts) world.time.after(random() * 8000, () => world.start(id));
    world.time.run(10_000, check);
    while (world.time.now < TROUBLE_MS) {
      world.time.run(world.time.now + random() * 15_000, check);
      befall(world, random);
    }
    makePeace(world);
    const peaceAt = world.time.now;
    for (;;) {
      world.time.run(world.time.now + 1000, check);
      agreedAfterMs = world.time.now - peaceAt;
      for (const [id, isUp] of world.backendsUp.entries()) {
        if (!isUp && world.attach(id)) world.backendsUp[id] = true;
      }
      const why = disagreement(world);
      if (why === undefined) break;
      if (agreedAfterMs >= AGREE_WITHIN_MS) throw new Error(`no agreement: ${why}`);
    }
    world.time.run(world.time.now + LAST_MS, check);
    const why = disagreement(world);
    if (why !== undefined) throw new Error(`agreement did not last: ${why}`);
    const heldUntil = world.time.now + HELD_MAX_MS;
    const isUnderWay = () =>
      world.hosts.some(({ isHeld, recovery }) => isHeld || recovery !== undefined);
    while (isUnderWay() && world.time.now < heldUntil) {
      world.time.run(world.time.now + 1000, check);
    }
    const held = world.hosts.filter(({ isHeld }) => isHeld).map(({ id }) => `n${id}`);
    if (held.length > 0) throw new Error(`held for ever: ${held.join(" ")}`);
  } catch (error) {
    failure = error instanceof Error ? error.message : String(error);
  }
  const { story, failovers, recovered, doubted } = world;
  return {
    failure,
    story,
    agreedAfterMs,
    failovers: failovers.length,
    recovered: recovered.length,
    doubted,
  };
}

/** @throws Error that says what is broken */
function judge(world: EtcdWorld, judged: number): number {
  const { hosts, time, failovers, recovered } = world;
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
    const made = failovers[at];
    if (made === undefined) break;
    const what = `n${made.host}'s failover of backend ${made.backend}`;
    if (made.voters.length < majority) throw new Error(`${what} with the votes of ${made.voters}`);
    const isAgain = failovers
      .slice(0, at)
      .some(
        (each) =>
          each.host === made.host &&
          each.leaderSince === made.leaderSince &&
          each.backend === made.backend &&
          each.incident === made.incident,
      );
    // A leader that is lost in the midst of it has a successor who does it.
    if (isAgain || made.isDone) throw new Error(`${what} twice`);
  }
  world.lookAtWriters();
  const written = recovered.find(({ writers }) => writers.length > 0);
  if (written !== undefined) {
    const who = written.writers.map((id) => `n${id}`).join(" and ");
    throw new Error(`${who} let clients write while n${written.by} recovered a backend`);
  }
  return failovers.length;
}

/** Undefined once all agree; else what they do not agree on. */
function disagreement({ hosts }: EtcdWorld): string | undefined {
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

function befall(world: EtcdWorld, random: () => number): void {
  const { hosts, etcd } = world;
  const any = () => Math.floor(random() * hosts.length);
  const cut = (sends: boolean, hears: boolean) => {
    const host = world.hostOf(any());
    world.tell(`n${host.id} ${sends ? "hears nothing of etcd" : "is cut off from etcd"}`);
    host.sends = sends;
    host.hears = hears;
  };
  const kinds = [
    () => cut(false, false),
    () => cut(true, false),
    () => cut(false, true),
    () => heal(world),
    () => heal(world),
    () => world.crash(any(), random() < 0.6),
    () => world.stop(any()),
    () => world.pause(any()),
    () => world.upgrade(any()),
    () => goOn(world),
    () => goOn(world),
    () => {
      world.tell("etcd has no quorum");
      etcd.isDown = true;
      world.time.after(random() * 12_000, () => etcd.comeBack());
    },
    () => {
      world.delayMs = random() < 0.5 ? 5 : 400;
      world.loss = random() < 0.5 ? 0 : 0.1;
      world.tell(`delay ${world.delayMs}, loss ${world.loss}`);
    },
    () => toggleBackend(world, Math.floor(random() * 2)),
    () => toggleBackend(world, Math.floor(random() * 2)),
    () => world.recover(any(), 2000 + random() * 60_000),
    () => world.recover(any(), 2000 + random() * 60_000),
  ];
  kinds[Math.floor(random() * kinds.length)]?.();
}

function heal(world: EtcdWorld): void {
  world.tell("all reach etcd");
  for (const host of world.hosts) {
    host.sends = true;
    host.hears = true;
  }
}

function goOn(world: EtcdWorld): void {
  for (const { id, member } of world.hosts) {
    if (member === undefined) world.start(id);
    else world.resume(id);
  }
}

function toggleBackend(world: EtcdWorld, backend: number): void {
  const isUp = world.backendsUp[backend] === true;
  if (!isUp && !world.attach(backend)) return;
  world.tell(`backend ${backend} ${isUp ? "fails" : "is back"}`);
  world.backendsUp[backend] = !isUp;
}

function makePeace(world: EtcdWorld): void {
  world.tell("peace");
  world.delayMs = 5;
  world.loss = 0;
  world.etcd.comeBack();
  heal(world);
  goOn(world);
}
