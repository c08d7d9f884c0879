import { expect, test } from "bun:test";
import { resolvePool } from "../../../../core/config/pools/resolve.ts";
import type { Config } from "../../../../core/config/schema.ts";
import { mergeStatements } from "../../../../core/reports/view/merged_statements.ts";
import { visibleStatements } from "../../../../core/reports/view/privacy.ts";
import { STATEMENT_ROWS_MAX, sortedRows } from "../../../../core/reports/view/statement_report.ts";
import type { StatementView } from "../../../../core/reports/view/view.ts";
import { workloadOf } from "../../../../core/reports/view/workload.ts";
import { view } from "../views.ts";

const statement = (changes: Partial<StatementView>): StatementView => ({
  ...{ database: "shop", user: "app", id: "1", query: "SELECT $1", isRead: true, functions: [] },
  ...{ calls: 8, errors: 1, totalMs: 16, maxMs: 5, waitMs: 3, primaryReasons: {} },
  ...{ standbyCalls: 2, cachedCalls: 1, preparedCalls: 0, cacheFullCalls: 0 },
  ...{ isPreparable: true, prepareReason: undefined, ...changes },
});

test("workers are merged by statement, user and database", () => {
  const merged = mergeStatements([
    statement({ user: "bob" }),
    statement({ primaryReasons: { delayed: 3, sequence: 2 } }),
    statement({ primaryReasons: { cold_start: 3, sequence: 2 }, maxMs: 9 }),
  ]);
  expect(sortedRows(merged, "calls")).toMatchObject([
    {
      ...{ calls: 16, errors: 2, total_ms: 32, mean_ms: 2, max_ms: 9, wait_ms: 6 },
      ...{ standby_share: 0.25, cache_share: 0.125, primary_reason: "sequence" },
    },
    { user: "bob", calls: 8, primary_reason: null },
  ]);
});

test.each<[Partial<StatementView>, Partial<StatementView>, string | null]>([
  [{ preparedCalls: 6 }, { prepareReason: "not_repeated" }, "not_repeated"],
  [{ prepareReason: "not_repeated" }, { prepareReason: "not_repeated" }, "not_repeated"],
  [{ prepareReason: "plan_not_bounded" }, { prepareReason: "not_repeated" }, "plan_not_bounded"],
  [{ preparedCalls: 2 }, { preparedCalls: 7, prepareReason: "pipelined" }, "pipelined"],
  [{ prepareReason: "cache_full" }, { preparedCalls: 7, prepareReason: "pipelined" }, "cache_full"],
])("workers with %j and %j have the prepare reason %p", (one, other, prepare_reason) => {
  const workers = [statement(one), statement(other)];
  const prepared_calls = (one.preparedCalls ?? 0) + (other.preparedCalls ?? 0);
  for (const order of [workers, workers.toReversed()])
    expect(sortedRows(mergeStatements(order), "calls")).toMatchObject([
      { prepared_calls, prepare_reason },
    ]);
});

test("the workload lists the calls that auto_prepare could prepare, including writes", () => {
  const statements = () => [
    statement({ query: "UPDATE t", isRead: false, preparedCalls: 2, cacheFullCalls: 3 }),
    statement({ query: "TABLE named", preparedCalls: 8 }),
    statement({ query: "COMMIT", isPreparable: false }),
  ];
  const workloadWith = (changes: Partial<Config>) => {
    const base = { ...view.base, pool_mode: "transaction", memory_cache_enabled: false } as const;
    return workloadOf({ ...view, statements, base: { ...base, ...changes } }, 0);
  };
  expect(workloadWith({})).toMatchObject({
    unprepared: [{ query: "UPDATE t", calls: 6 }],
    cacheFullCalls: 3,
  });
  expect(workloadWith({ auto_prepare: true }).unprepared).toEqual([]);
  expect(workloadWith({ pool_mode: "session" }).unprepared).toEqual([]);
});

test("max_ms is not below mean_ms for calls with several round trips", () => {
  const cursor = statement({ calls: 2, totalMs: 200, maxMs: 10 });
  expect(sortedRows([cursor], "max_ms")).toMatchObject([{ mean_ms: 100, max_ms: 100 }]);
});

test("the merged list is bounded, and keeps frequent statements", () => {
  const rare = Array.from({ length: STATEMENT_ROWS_MAX }, (_, at) => statement({ id: `r${at}` }));
  const merged = mergeStatements([...rare, statement({}), statement({})]);
  expect(merged).toHaveLength(STATEMENT_ROWS_MAX);
  expect(merged[0]).toMatchObject({ id: "1", calls: 16 });
});

test.each([
  ["app", "shop", "shop,blog"],
  ["app", "remote", "remote"],
  ["app", "forced", "forced"],
  ["bob", "shop", ""],
  ["monitor", "shop", "shop,blog,remote,forced"],
  ["monitor", "remote", ""],
  ["monitor", "forced", ""],
])("%s in pool %s sees the statements of app in: %s", (user, database, expected) => {
  const entries = { shop: {}, blog: {}, remote: { host: ["other"] }, forced: { user: "owner" } };
  const pools = { databases: new Map(Object.entries(entries)), users: new Map(), peers: new Map() };
  const config: Config = {
    ...view.base,
    stats_users: ["monitor"],
    pools: { ...pools, modes: new Set() },
  };
  const all = Object.keys(entries).map((name) => statement({ database: name }));
  const viewer = resolvePool(config, { user, database });
  const visible = viewer && visibleStatements(all, viewer, config);
  expect(visible?.map((each) => each.database).join()).toBe(expected);
});
