/**
 * Scenarios as text: actions, then `---`, then results. `GOLDEN=write` writes the second half
 * again, to be reviewed as a change of behaviour.
 */
import { expect, test } from "bun:test";
import { readdirSync, readFileSync, writeFileSync } from "node:fs";
import { join } from "node:path";
import { STRICT_LEASE } from "../../../watchdog/election/node.ts";
import { disagreement, Invariants } from "./invariants.ts";
import { Simulator } from "./simulator.ts";

const folder = join(import.meta.dirname, "scenarios");
const { GOLDEN } = process.env;
const DIVIDER = "---\n";

type Script = { readonly sim: Simulator; readonly run: (seconds: number) => void };

function scriptOf(first: string): Script {
  const match = /^seed (\d+), (\d+) nodes, (lease|no lease)$/.exec(first);
  if (match === null) throw new Error(`"seed N, N nodes, lease|no lease" is wanted: ${first}`);
  const [, seed, nodes, lease] = match;
  const sim = new Simulator({
    seed: Number(seed),
    nodes: Number(nodes),
    backends: 2,
    lease: lease === "lease" ? STRICT_LEASE : undefined,
    drift: 0,
    asBytes: true,
  });
  const invariants = new Invariants(sim, Number.POSITIVE_INFINITY);
  let overlapMs = 0;
  const run = (seconds: number) => {
    sim.time.run(sim.time.now + seconds * 1000, () => invariants.check());
    if (invariants.longestOverlapMs > overlapMs) {
      overlapMs = invariants.longestOverlapMs;
      sim.record(`two led at a time, for ${(overlapMs / 1000).toFixed(1)} s`);
    }
  };
  return { sim, run };
}

function command({ sim, run }: Script, line: string): void {
  const [verb = "", ...words] = line.split(" ");
  const numbers = words.map(Number);
  for (const id of ["start", "crash", "pause", "resume", "stop"].includes(verb) ? numbers : []) {
    if (verb === "crash") sim.crash(id, false);
    else sim[verb as "start" | "pause" | "resume" | "stop"](id);
  }
  switch (verb) {
    case "run":
      run(numbers[0] ?? 0);
      break;
    case "isolate":
      for (const { id } of sim.hosts) {
        if (numbers.includes(id)) continue;
        for (const cut of numbers) {
          sim.network.cut(cut, id);
          sim.network.cut(id, cut);
        }
      }
      sim.record(`n${numbers.join(" n")} cut off`);
      break;
    case "heal":
      sim.network.heal();
      sim.record("all links are whole");
      break;
    case "fail":
      for (const backend of numbers) sim.backendsUp[backend] = false;
      sim.record(`backend ${numbers.join(" ")} fails`);
      break;
    case "agree":
      sim.record(disagreement(sim) ?? "all agree");
  }
}

test.each(readdirSync(folder).map((name) => [name]))("%s", (name) => {
  const path = join(folder, name);
  const [todo = "", expected = ""] = readFileSync(path, "utf8").split(DIVIDER);
  const [first = "", ...lines] = todo
    .split("\n")
    .filter((line) => line !== "" && !line.startsWith("#"));
  const script = scriptOf(first);
  for (const line of lines) command(script, line);
  const trace = `${script.sim.trace.join("\n")}\n`;
  if (GOLDEN === "write") writeFileSync(path, `${todo}${DIVIDER}${trace}`);
  else expect(trace).toBe(expected);
});
