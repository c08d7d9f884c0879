import { expect, test } from "bun:test";
import { allCases } from "./cases.ts";
import { nativeCases } from "./native.ts";
import type { CaseResult, Sample } from "./table.ts";
import { contendersFor, perfTargets, renderTargets } from "./targets.ts";

test("each target refers to existing benchmark cases", () => {
  const names = [...allCases(500), ...nativeCases].map(({ name }) => name);
  for (const { cases } of perfTargets) expect(names).toEqual(expect.arrayContaining([...cases]));
});

test("a case is run by the programs that its targets compare", () => {
  expect([...contendersFor("simple c=1")]).toEqual(["ours", "PgBouncer", "relay"]);
  expect([...contendersFor("copy in")]).toEqual(["ours", "PgBouncer"]);
  expect(contendersFor("tls copy in").size).toBe(0);
});

const resultOf = (name: string, samples: Record<string, Sample>): CaseResult => ({
  name,
  rounds: new Map(Object.entries(samples).map(([contender, sample]) => [contender, [sample]])),
  failures: new Map(),
});

test("missed throughput and latency targets are marked, and empty rows are omitted", () => {
  const PgBouncer = { rate: 100, cpuUs: 10 };
  const table = renderTargets([
    resultOf("simple c=32", { ours: { rate: 109, cpuUs: 7 }, relay: { rate: 112 }, PgBouncer }),
    resultOf("prepared c=32", { ours: { rate: 110, cpuUs: 9 }, PgBouncer }),
  ]);
  expect(table.split("\n").slice(4)).toEqual([
    "| throughput, 32 clients | PgBouncer | **1.09** / – / 1.10 | ≥ 1.10 | 1.12 / – / – |  |",
    "| processor time, 32 clients | PgBouncer | 0.70 / – / **0.90** | ≤ 0.80 |  |  |",
  ]);
  expect(renderTargets([])).toBe("");
});

test("with a standby pgpool and the relay are each divided by their own figure with one server", () => {
  const one = { ours: { rate: 100 }, relay: { rate: 200 } };
  const two = { "ours with a standby": { rate: 96 }, "relay with a standby": { rate: 180 } };
  expect(renderTargets([resultOf("simple c=32", { ...one, ...two })])).toContain(
    "| one server | 0.96 / – / – | ≥ 0.95 | 0.90 / – / – |",
  );
});

test("the last column shows the upper bound from kernel time alone", () => {
  const ours = { rate: 95, cpuUs: 30, userUs: 10, machineUs: 200 };
  const PgBouncer = { rate: 80, cpuUs: 40, userUs: 20, machineUs: 200 };
  expect(
    renderTargets([resultOf("simple c=32", { ours, PgBouncer })])
      .split("\n")
      .slice(4),
  ).toEqual([
    "| throughput, 32 clients | PgBouncer | 1.19 / – / – | ≥ 1.10 |  | 1.25 / – / – |",
    "| processor time, 32 clients | PgBouncer | 0.75 / – / – | ≤ 0.80 |  | 0.50 / – / – |",
  ]);
});
