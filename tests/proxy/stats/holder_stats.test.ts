import { expect, test } from "bun:test";
import { totalSeconds, withShares } from "../../../core/reports/view/pool_holders.ts";
import type { PoolHolder } from "../../../core/reports/view/view.ts";
import { HolderStats, SOURCES_MAX } from "../../../proxy/stats/holder_stats.ts";

const sample = (changes: Partial<PoolHolder> = {}): PoolHolder => ({
  ...{ database: "shop", user: "app", clientUser: "app", state: "active", pinReason: "" },
  ...{ application: "web", query: "SELECT $1", queryId: "", pid: 1, seconds: 1, ...changes },
});

test("sums the clients of a statement, with shares per pool", () => {
  const stats = new HolderStats();
  stats.record([sample({ state: "abandoned" }), sample(), sample({ database: "other" })]);
  stats.record([sample({ pid: 2, seconds: 2 })]);
  expect(withShares(stats.view())).toMatchObject([
    { state: "active", seconds: 3, share: 0.75, pid: 2 },
    { state: "abandoned", share: 0.25 },
    { database: "other", share: 1 },
  ]);
});

test("eviction keeps the total, and a frequent statement that arrives late", () => {
  const stats = new HolderStats();
  for (let n = 0; n < 2000; n++)
    stats.record([sample({ query: `TABLE t${n}` }), ...(n < 1000 ? [] : [sample()])]);
  expect(stats.view().length).toBeLessThanOrEqual(SOURCES_MAX + 1);
  expect(totalSeconds(stats.view())).toBe(3000);
  expect(stats.view().find(({ query }) => query === "SELECT $1")?.seconds).toBeGreaterThan(990);
});

test("old samples decay and expire", () => {
  const stats = new HolderStats();
  stats.record([sample({ seconds: 10 })]);
  stats.decay();
  expect(totalSeconds(stats.view())).toBe(9);
  for (let minute = 0; minute < 30; minute++) stats.decay();
  expect(stats.view()).toEqual([]);
});
