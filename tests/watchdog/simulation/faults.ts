/** Causes failures in a simulated cluster: first many from a seed, then none. */

import type { Lease } from "../../../watchdog/election/node.ts";
import { randomOf } from "../../random.ts";
import { disagreement, Invariants } from "./invariants.ts";
import { type NetworkConditions, NO_FAULTS } from "./network.ts";
import { Simulator } from "./simulator.ts";

const TROUBLE_MS = 180_000;
const ROUGH: NetworkConditions = { delayMs: 40, loss: 0.02, duplication: 0.1, reordering: 0.2 };
const SLOW: NetworkConditions = { delayMs: 600, loss: 0, duplication: 0, reordering: 0 };
const WEATHERS = [NO_FAULTS, NO_FAULTS, SLOW, ROUGH];

/** After this time the last recovery has ended, and no client is held any more. */
const HELD_MAX_MS = 180_000;

export type RunOptions = {
  readonly seed: number;
  readonly lease: Lease | undefined;
  readonly overlapMaxMs: number;
  /** The time from the last failure until there is a leader and all nodes agree. */
  readonly agreeWithinMs: number;
  /** Nodes may continue in other processes, as with `pgpool upgrade`. */
  readonly upgrades?: boolean;
};

export type RunResult = {
  readonly failure: string | undefined;
  readonly trace: readonly string[];
  readonly agreedAfterMs: number;
  readonly longestOverlapMs: number;
  readonly executions: number;
  /** The numbers of recovered backends, and of recoveries that were in doubt. */
  readonly recovered: number;
  readonly doubted: number;
};

export function simulate(options: RunOptions): RunResult {
  const random = randomOf(options.seed * 7919 + 1);
  const nodes = 3 + Math.floor(random() * 3);
  const drift = random() < 0.5 ? 0 : 0.05;
  const { seed, lease } = options;
  const asBytes = seed % 10 === 0;
  const sim = new Simulator({ seed, nodes, backends: 2, lease, drift, asBytes });
  const invariants = new Invariants(sim, options.overlapMaxMs);
  const chance = randomOf(seed);
  let agreedAfterMs = 0;
  const failure = reasonOf(() => {
    const check = () => invariants.check();
    for (const { id } of sim.hosts) sim.time.after(random() * 8000, () => sim.start(id));
    sim.time.run(10_000, check);
    while (sim.time.now < TROUBLE_MS) {
      sim.time.run(sim.time.now + random() * 20_000, check);
      befall(sim, random);
      if (options.upgrades) for (const { id } of sim.hosts) if (chance() < 0.3) sim.upgrade(id);
    }
    makePeace(sim);
    const peaceAt = sim.time.now;
    for (;;) {
      sim.time.run(sim.time.now + 1000, check);
      agreedAfterMs = sim.time.now - peaceAt;
      const why = disagreement(sim);
      if (why === undefined) break;
      if (agreedAfterMs >= options.agreeWithinMs) throw new Error(`no agreement: ${why}`);
    }
    // The state must not change any more.
    sim.time.run(sim.time.now + 45_000, check);
    const why = disagreement(sim);
    if (why !== undefined) throw new Error(`agreement did not last: ${why}`);
    sim.time.run(sim.time.now + HELD_MAX_MS, check);
    const held = sim.hosts.filter(({ isHeld }) => isHeld).map(({ id }) => `n${id}`);
    if (held.length > 0) throw new Error(`held for ever: ${held.join(" ")}`);
  });
  return {
    failure,
    trace: sim.trace,
    agreedAfterMs,
    longestOverlapMs: invariants.longestOverlapMs,
    executions: sim.executions.length,
    recovered: sim.recovered.length,
    doubted: sim.doubted,
  };
}

function reasonOf(act: () => void): string | undefined {
  try {
    act();
    return undefined;
  } catch (error) {
    return error instanceof Error ? error.message : String(error);
  }
}

function befall(sim: Simulator, random: () => number): void {
  const count = sim.hosts.length;
  const any = () => Math.floor(random() * count);
  const kinds = [
    () => isolate(sim, any(), random() < 0.3),
    () => split(sim, random),
    () => cutSome(sim, random),
    () => healAll(sim),
    () => healAll(sim),
    () => sim.crash(any(), random() < 0.4),
    () => sim.stop(any()),
    () => sim.pause(any()),
    () => resume(sim),
    () => resume(sim),
    () => change(sim, WEATHERS[Math.floor(random() * WEATHERS.length)] ?? NO_FAULTS),
    () => toggleBackend(sim, Math.floor(random() * 2)),
    () => sim.recover(any(), 2000 + random() * 60_000),
    () => sim.recover(any(), 2000 + random() * 60_000),
  ];
  kinds[Math.floor(random() * kinds.length)]?.();
}

function isolate(sim: Simulator, id: number, oneWay: boolean): void {
  sim.record(`n${id} is ${oneWay ? "not heard any more" : "cut off"}`);
  for (const other of sim.hosts) {
    if (other.id === id) continue;
    sim.network.cut(id, other.id);
    if (!oneWay) sim.network.cut(other.id, id);
  }
}

function split(sim: Simulator, random: () => number): void {
  const left = new Set(sim.hosts.filter(() => random() < 0.5).map(({ id }) => id));
  sim.record(`split: ${[...left].map((id) => `n${id}`).join(" ")} from the rest`);
  for (const { id: a } of sim.hosts) {
    for (const { id: b } of sim.hosts) {
      if (left.has(a) !== left.has(b)) sim.network.cut(a, b);
    }
  }
}

function cutSome(sim: Simulator, random: () => number): void {
  for (const { id: a } of sim.hosts) {
    for (const { id: b } of sim.hosts) {
      if (a === b || random() > 0.3) continue;
      sim.record(`n${a} does not reach n${b}`);
      sim.network.cut(a, b);
    }
  }
}

function healAll(sim: Simulator): void {
  sim.record("all links are whole");
  sim.network.heal();
}

function resume(sim: Simulator): void {
  for (const { id, node } of sim.hosts) {
    if (node === undefined || isOver(node.state)) {
      sim.crash(id, false);
      sim.start(id);
    } else sim.resume(id);
  }
}

const isOver = (state: string): boolean => state === "LOST" || state === "SHUTDOWN";

function change(sim: Simulator, conditions: NetworkConditions): void {
  sim.record(`weather: ${JSON.stringify(conditions)}`);
  sim.network.conditions = conditions;
}

function toggleBackend(sim: Simulator, backend: number): void {
  const isUp = sim.backendsUp[backend] === true;
  sim.record(`backend ${backend} ${isUp ? "fails" : "is back"}`);
  sim.backendsUp[backend] = !isUp;
  if (!isUp) sim.attach(backend);
}

function makePeace(sim: Simulator): void {
  sim.record("peace");
  change(sim, NO_FAULTS);
  healAll(sim);
  resume(sim);
  for (const backend of sim.backendsUp.keys()) {
    if (sim.backendsUp[backend] !== true) toggleBackend(sim, backend);
  }
}
