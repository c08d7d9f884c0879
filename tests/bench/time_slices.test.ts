import { expect, test } from "bun:test";
import { spawn, spawnSync } from "node:child_process";
import { fileURLToPath } from "node:url";
import { eventually, isRunning } from "../cluster/harness/machine.ts";
import { TimeSlices } from "./time_slices.ts";

test("a failing program does not block the others", async () => {
  const [early, late, sound] = [0, 1, 2].map(() => spawn("sleep", ["60"], { stdio: "ignore" }));
  const turns = new TimeSlices(3);
  const take = (program: typeof sound) => turns.take(program?.pid ?? 0, 200);
  early?.kill("SIGKILL");
  const others = [take(early), take(late)];
  late?.kill("SIGKILL");
  const ran = await take(sound);
  expect(ran.reduce((sum, { from, to }) => sum + to - from, 0)).toBeGreaterThan(199);
  await Promise.all(others);
  sound?.kill("SIGKILL");
});

test("no suspended process remains if the benchmark ends early", async () => {
  const turns = fileURLToPath(new URL("./time_slices.ts", import.meta.url));
  const script = `
    const { Turns } = await import(${JSON.stringify(turns)});
    const { pid } = Bun.spawn(["sleep", "60"], { stdio: ["ignore", "ignore", "ignore"] });
    void new Turns(2).take(pid, 1000);
    console.log(pid);
    process.exit(0);`;
  const { stdout } = spawnSync(process.execPath, ["-e", script], { encoding: "utf8" });
  const pid = Number(stdout);
  expect(pid).toBeGreaterThan(0);
  await eventually(() => !isRunning(pid));
});

test("CPU time counts only in a program's own time slices", async () => {
  const programs = [0, 1].map(() => spawn("sleep", ["60"], { stdio: "ignore" }));
  const turns = new TimeSlices(2, { turnMs: 20, pauseMs: 0 });
  // Each reading of this clock takes a second, whoever reads it.
  let seconds = 0;
  const taken = await Promise.all(
    programs.map(({ pid = 0 }) => turns.take(pid, 60, () => seconds++)),
  );
  for (const program of programs) program.kill("SIGKILL");
  expect(new Set(taken.flat().map(({ cpuSeconds }) => cpuSeconds))).toEqual(new Set([1]));
});

test("all programs get the same number of time slices, and none is shorter than its share", async () => {
  const programs = [0, 1, 2].map(() => spawn("sleep", ["60"], { stdio: "ignore" }));
  const turns = new TimeSlices(3, { turnMs: 5, pauseMs: 0 });
  const taken = await Promise.all(programs.map(({ pid = 0 }) => turns.take(pid, 100)));
  for (const program of programs) program.kill("SIGKILL");
  expect(taken.map(({ length }) => length)).toEqual([20, 20, 20]);
  expect(Math.min(...taken.flat().map(({ from, to }) => to - from))).toBeGreaterThan(4.99);
});
