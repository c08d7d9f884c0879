import { expect, test } from "bun:test";
import { type PoolIsolation, totalsOf } from "../../../core/reports/isolation/counts.ts";
import { add, TRAFFIC } from "../../../proxy/stats/counter_arrays.ts";
import { SOURCES_MAX, TEXT_LENGTH_MAX } from "../../../proxy/stats/isolation_stats.ts";
import { Meters, UNUSED_MAX } from "../../../proxy/stats/meters.ts";

const app = { database: "shop", user: "app" };

function fixture() {
  const meters = new Meters(() => 0);
  return {
    meters,
    stats: meters.isolationOf(app),
    pool: () => meters.isolation[0] as PoolIsolation,
    passMinute: () => {
      for (let second = 0; second < 60; second++) meters.tick([app]);
    },
  };
}

test("a pool is listed from its first work, and a new pool of that name continues its counts", () => {
  const { meters, stats, pool } = fixture();
  expect(meters.isolation).toEqual([]);
  stats.record("reset", undefined);
  meters.isolationOf(app).record("reset", undefined);
  expect(pool().counts).toMatchObject([{ work: "reset", reason: "unknown", count: 2 }]);
});

test.each([
  "SET app.token = secret",
  "SET app.token = 'secret'",
  "SELECT set_config('app.token', 'secret', false) -- secret",
  "SELECT /* secret */ pg_advisory_lock(424242)",
  "DO $$BEGIN PERFORM secret; END$$",
  "ALTER ROLE app PASSWORD 'secret'",
  `SELECT 'a\\' secret'`,
  `SELECT $x$${"secret ".repeat(500)}$x$`,
  `SELECT /* ${"secret ".repeat(500)}*/ 1`,
])("constants are not kept (%#)", (sql) => {
  const { stats, pool } = fixture();
  stats.record("probe", { reason: "session_setting", sql });
  expect(pool().counts[0]?.query).toStartWith(sql.slice(0, 2));
  expect(JSON.stringify(pool())).not.toMatch(/secret|424242/);
});

test("statements that differ in constants are one cause, and texts are truncated", () => {
  const { stats, pool } = fixture();
  for (const n of [1, 2])
    stats.record("probe", { reason: "session_object", sql: `SELECT f(${n})` });
  stats.record("reparse", { reason: "statement_not_cached", sql: `SELECT ${"a".repeat(9000)}` });
  expect(pool().counts[0]).toMatchObject({ query: "SELECT f($1)", count: 2 });
  expect(pool().counts[1]?.query).toHaveLength(TEXT_LENGTH_MAX);
});

test("causes are bounded, totals do not decrease, and a new frequent cause gets a row", () => {
  const { stats, pool, passMinute } = fixture();
  const frequent = () => stats.record("inspection", { reason: "opaque_code", function: "f" });
  for (let n = 0; n < 1000; n++)
    stats.record("inspection", { reason: "utility_statement", sql: `DROP TABLE t${n}` });
  frequent();
  expect(pool().counts).toHaveLength(SOURCES_MAX + 2);
  passMinute();
  for (let n = 0; n < 9; n++) frequent();
  passMinute();
  expect(pool().counts).toContainEqual(expect.objectContaining({ function: "f", count: 9 }));
  expect(totalsOf(pool()).inspection).toBe(1010);
});

test("recent work and recent transactions decay alike", () => {
  const { meters, stats, pool, passMinute } = fixture();
  add(meters.of("shop"), TRAFFIC.transactions, 1_000_000);
  for (let n = 0; n < 100; n++) stats.record("probe", undefined);
  add(meters.of("shop"), TRAFFIC.transactions, 200);
  passMinute();
  passMinute();
  expect(pool().recentTransactions).toBeCloseTo(162);
  expect(pool().counts).toMatchObject([{ count: 100, recent: 81, activeMinutes: 0.9 }]);
});

test("pools without clients are bounded", () => {
  const { meters, stats, passMinute } = fixture();
  stats.record("probe", undefined);
  for (let n = 0; n < UNUSED_MAX + 10; n++)
    meters.isolationOf({ database: `test_${n}`, user: "ci" }).record("probe", undefined);
  passMinute();
  expect(meters.isolation).toHaveLength(UNUSED_MAX + 1);
  expect(meters.isolation.at(-1)).toMatchObject(app);
});
