/** Elections among nodes with the same wd_priority that start together, as under a deployment tool. */
import { describe, expect, test } from "bun:test";
import { Simulator } from "./simulator.ts";

const SEEDS = 100;
const TIMEOUT = "PARTICIPATING IN ELECTION -> JOINING";

function startTogether(nodes: number, seed: number): Simulator {
  const options = { backends: 2, lease: undefined, drift: 0, asBytes: false };
  const sim = new Simulator({ ...options, seed, nodes, priority: 1 });
  sim.network.conditions = { ...sim.network.conditions, delayMs: 100 };
  for (const { id } of sim.hosts) sim.time.after(sim.random() * 500, () => sim.start(id));
  return sim;
}

const run = (sim: Simulator, seconds: number) =>
  sim.time.run(sim.time.now + seconds * 1000, () => {});

const statesOf = (sim: Simulator) => sim.hosts.flatMap(({ node }) => node?.state ?? []).sort();
const oneLeader = (nodes: number) => ["LEADER", ...Array(nodes - 1).fill("STANDBY")];

describe("a leader is elected", () => {
  test.each([2, 3, 5])("at the start of %d nodes", (nodes) => {
    for (let seed = 1; seed <= SEEDS; seed++) {
      const sim = startTogether(nodes, seed);
      run(sim, 20);
      expect(statesOf(sim)).toEqual(oneLeader(nodes));
    }
  });

  test.each([3, 5])("if one of %d nodes hangs during its start", (nodes) => {
    for (let seed = 1; seed <= SEEDS; seed++) {
      const sim = startTogether(nodes, seed);
      const hung = seed % nodes;
      run(sim, 1);
      sim.pause(hung);
      run(sim, 20);
      const running = sim.hosts.filter(({ id }) => id !== hung);
      expect(running.map(({ node }) => node?.state).sort()).toEqual(oneLeader(nodes - 1));
    }
  });

  test.each([3, 5])("without a timeout after the leader of %d nodes stops", (nodes) => {
    for (let seed = 1; seed <= SEEDS; seed++) {
      const sim = startTogether(nodes, seed);
      run(sim, 60);
      sim.trace.length = 0;
      sim.stop(sim.hosts.findIndex(({ node }) => node?.state === "LEADER"));
      run(sim, 20);
      expect(sim.trace.filter((line) => line.includes(TIMEOUT))).toEqual([]);
      expect(statesOf(sim)).toEqual(oneLeader(nodes - 1));
    }
  });
});
