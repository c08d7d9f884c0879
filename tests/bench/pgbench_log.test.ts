import { expect, test } from "bun:test";
import { sampleOf, transactionsIn } from "./pgbench_log.ts";

test("a log line gives the transaction's start and end", () => {
  expect(transactionsIn("0 1 2000 0 17 5000\n1 1 500 0 18 0\n")).toEqual([
    { from: 17_003, to: 17_005 },
    { from: 17_999.5, to: 18_000 },
  ]);
});

const turns = [
  { from: 100, to: 200, cpuSeconds: 0.01, machineSeconds: 0.1 },
  { from: 500, to: 600, cpuSeconds: 0.02, machineSeconds: 0.2 },
];
const outside = [
  { from: 10, to: 20 },
  { from: 590, to: 900 },
];

test("transactions before the first and after the last time slice are ignored", () => {
  const stopped = { from: 190, to: 501 };
  const inside = [{ from: 110, to: 112 }, stopped, { from: 510, to: 514 }];
  expect(sampleOf([...outside, ...inside], turns)).toEqual({
    rate: 15,
    cpuUs: 10_000,
    machineUs: expect.closeTo(100_000),
    p50Ms: 2,
    p99Ms: 4,
  });
});

test("a program that has done nothing in its time slices has no latency", () => {
  expect(sampleOf(outside, turns)).toMatchObject({ rate: 0, p50Ms: undefined, p99Ms: undefined });
});
