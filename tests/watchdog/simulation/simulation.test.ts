/**
 * Watchdog clusters of three to five nodes in a simulation, three minutes of faults each: links cut
 * in one direction or both, lost, duplicated and reordered messages, slow links, paused and crashed
 * processes and hosts, restarts, clock drift, backends that fail and are recovered. `SIM_SEED=n
 * SIM_RUNS=1000` runs other seeds; a failure prints its seed and the trace that led to it.
 */
import { describe, expect, test } from "bun:test";
import { type Lease, STRICT_LEASE } from "../../../watchdog/election/node.ts";
import { firstRun, scaledRuns } from "../../runs.ts";
import { simulate } from "./faults.ts";

const { SIM_SEED, SIM_RUNS } = process.env;
const SEED = Number(SIM_SEED ?? 1 + firstRun(200));
const RUNS = Number(SIM_RUNS ?? scaledRuns(200));
const RUNS_PER_TEST = 10;
/** Worst seen in 24,000 runs: 28 s. */
const AGREE_WITHIN_MS = 60_000;
/**
 * In the protocol of 4.3.5 a leader counts a standby for as long as four beacons may go unanswered, and
 * the standby may follow another at once: forty-five seconds of two leaders at the very worst. Seen in
 * 9,000 runs: 36 s.
 */
const OVERLAP_MAX_MS = 45_000;
const STORY_LINES = 60;

const batches = Array.from({ length: Math.ceil(RUNS / RUNS_PER_TEST) }, (_, at) => {
  const from = SEED + at * RUNS_PER_TEST;
  return [from, Math.min(from + RUNS_PER_TEST, SEED + RUNS)] as const;
});

function playAll(
  from: number,
  to: number,
  lease: Lease | undefined,
  overlapMaxMs: number,
  upgrades = false,
): void {
  for (let seed = from; seed < to; seed++) {
    const result = simulate({
      seed,
      lease,
      overlapMaxMs,
      agreeWithinMs: AGREE_WITHIN_MS,
      upgrades,
    });
    if (result.failure === undefined) continue;
    console.log(result.trace.slice(-STORY_LINES).join("\n"));
    throw new Error(`seed ${seed}: ${result.failure}`);
  }
}

describe("with a lease, at most one node leads with a quorum or holds the delegate IP", () => {
  test.each(batches)("seeds %d up to %d", (from, to) => playAll(from, to, STRICT_LEASE, 0));
});

describe("as in 4.3.5, split brain lasts at most four missed beacons", () => {
  test.each(batches)("seeds %d up to %d", (from, to) => {
    playAll(from, to, undefined, OVERLAP_MAX_MS);
  });
});

describe("both hold across process handovers", () => {
  test.each(batches.slice(0, Math.ceil(batches.length / 4)))("seeds %d up to %d", (from, to) => {
    playAll(from, to, STRICT_LEASE, 0, true);
    playAll(from, to, undefined, OVERLAP_MAX_MS, true);
  });
});

describe("the invariants are exercised", () => {
  test("forbidding any leader overlap violates them without a lease", () => {
    const seeds = Array.from({ length: 60 }, (_, at) => at + 40);
    const broken = seeds.find((seed) => {
      const options = { seed, lease: undefined, overlapMaxMs: 0, agreeWithinMs: AGREE_WITHIN_MS };
      return simulate(options).failure?.includes("lead with a quorum") === true;
    });
    expect(broken).toBeDefined();
  });

  test("a lease whose promises end before leaders stop relying on them does not hold", () => {
    const lease: Lease = { beaconMs: 1000, leaseMs: 20_000, promiseMs: 1000 };
    const broken = Array.from({ length: 60 }, (_, at) => at + 1).find((seed) => {
      const options = { seed, lease, overlapMaxMs: 0, agreeWithinMs: AGREE_WITHIN_MS };
      return simulate(options).failure?.includes("lead with a quorum") === true;
    });
    expect(broken).toBeDefined();
  });

  test("runs include recoveries and in-doubt recoveries", () => {
    const options = { lease: undefined, overlapMaxMs: OVERLAP_MAX_MS, agreeWithinMs: 60_000 };
    const testNode = Array.from({ length: 20 }, (_, at) => simulate({ ...options, seed: at + 1 }));
    expect(testNode.some(({ recovered }) => recovered > 0)).toBe(true);
    expect(testNode.some(({ doubted }) => doubted > 0)).toBe(true);
  });

  test("the same seed gives the same trace", () => {
    const trace = () =>
      simulate({ seed: 7, lease: undefined, overlapMaxMs: OVERLAP_MAX_MS, agreeWithinMs: 60_000 })
        .trace;
    expect(trace()).toEqual(trace());
  });
});
