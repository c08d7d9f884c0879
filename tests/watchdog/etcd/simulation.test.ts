/**
 * pgpools that keep their state in etcd, three to five of them in a simulation: three minutes of
 * lost, late and unanswered requests, an etcd without a quorum, paused and crashed processes, clock
 * drift, backends that fail and are recovered. `SIM_SEED=n SIM_RUNS=1000` runs other seeds.
 */
import { describe, expect, test } from "bun:test";
import { firstRun, scaledRuns } from "../../runs.ts";
import { simulateEtcd } from "./faults.ts";

const { SIM_SEED, SIM_RUNS } = process.env;
const SEED = Number(SIM_SEED ?? 1 + firstRun(200));
const RUNS = Number(SIM_RUNS ?? scaledRuns(200));
const RUNS_PER_TEST = 10;
const STORY_LINES = 60;

/** In these a leader is lost, or stands still, while it detaches and attaches backends. */
const LOST_AT_WORK = [10877, 15959, 56492, 62180, 64000, 207365, 9_017_073, 9_104_694];

const batches = Array.from({ length: Math.ceil(RUNS / RUNS_PER_TEST) }, (_, at) => {
  const from = SEED + at * RUNS_PER_TEST;
  return [from, Math.min(from + RUNS_PER_TEST, SEED + RUNS)] as const;
});

describe("one leader, one delegate IP holder, each failover runs once, and all converge", () => {
  const expectSound = (seed: number) => {
    const { failure, trace } = simulateEtcd(seed);
    if (failure === undefined) return;
    console.log(trace.slice(-STORY_LINES).join("\n"));
    throw new Error(`seed ${seed}: ${failure}`);
  };

  test.each(batches)("seeds %d up to %d", (from, to) => {
    for (let seed = from; seed < to; seed++) expectSound(seed);
  });

  test.each(LOST_AT_WORK)("a leader is lost at work: seed %d", expectSound);
});

describe("the invariants are exercised", () => {
  const testNode = Array.from({ length: 30 }, (_, at) => simulateEtcd(at + 1));

  test("runs include failovers, recoveries and in-doubt recoveries", () => {
    expect(testNode.some(({ failovers }) => failovers > 0)).toBe(true);
    expect(testNode.some(({ recovered }) => recovered > 0)).toBe(true);
    expect(testNode.some(({ doubted }) => doubted > 0)).toBe(true);
  });

  test("clock drift beyond the lease margin violates them", () => {
    const broken = Array.from({ length: 60 }, (_, at) => simulateEtcd(at + 1, 0.9).failure);
    expect(broken.some((failure) => failure?.includes(" lead"))).toBe(true);
  });
});
