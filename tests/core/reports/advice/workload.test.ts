import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { functionsToCheck, workloadAdvice } from "../../../../core/reports/advice/workload.ts";
import { type IsolationCount, NO_SOURCE } from "../../../../core/reports/isolation/counts.ts";
import { summarize } from "../../../../core/reports/view/summary.ts";
import type { PoolSummary, StatusSummary } from "../../../../core/reports/view/summary_schema.ts";
import type { AdminView, PoolHolder } from "../../../../core/reports/view/view.ts";
import type { Workload } from "../../../../core/reports/view/workload.ts";
import { AT, view } from "../views.ts";

const summaryWith = (changes: Partial<AdminView>) =>
  summarize({ ...view, ...changes }, AT + 600_000, []);

const healthy: Workload = {
  summary: { ...summaryWith({}), queries: 12_000, pools: [] },
  logins: [],
  ...{ isTracking: true, calls: 12_000, hiddenCalls: 0 },
  ...{ reads: 10_000, standbyReads: 5000, functions: [], unprepared: [] },
  cacheFullCalls: 0,
  reasons: [{ reason: "load_balanced", calls: 5000, query: "SELECT $1" }],
};

type Changes = Partial<Workload> &
  Partial<Pick<StatusSummary, "now" | "queries" | "pools" | "holders" | "isolation">>;

const id = { database: "shop", user: "app" };
const pool = (changes: Partial<PoolSummary>) => ({
  pools: [
    {
      ...{ ...id, node_id: 0, server: null, size: 10, in_use: 10, idle: 0, pinned: 0 },
      ...{ pin_reasons: ["temporary table"], waiting: 0, longest_wait_seconds: 0 },
      ...{ waits: 0, wait_seconds: 0, timeouts: 0, query_seconds: 100, ...changes },
    },
  ],
});
const heldBy = (holders: readonly PoolHolder[]) => ({
  ...pool(waitingNow),
  holders: summaryWith({ holders: () => holders }).holders,
});
const reason = (name: string, calls: number) => ({
  standbyReads: 0,
  reasons: [{ reason: name, calls, query: "SELECT $1" }],
});
const calling = (name: string, calls: number) => ({
  ...reason("writing_function", calls),
  functions: [{ database: "shop", name, calls }],
});
const unprepared = (calls: number, meanMs = 1, query = "SELECT $1") => ({
  unprepared: [{ query, calls, meanMs }],
});
/** In 10,000 transactions. */
const isolation = (changes: Partial<IsolationCount>, isRedacted = false) => {
  const count: IsolationCount = {
    ...{ work: "inspection", reason: "dynamic_statement", ...NO_SOURCE },
    ...{ count: 90_000, recent: 5000, activeMinutes: 0, ...changes },
  };
  const pools = [{ ...id, recentTransactions: 10_000, counts: [count], isRedacted }];
  return { isolation: summaryWith({ isolation: () => pools }).isolation };
};
const waitingNow = { waiting: 3, longest_wait_seconds: 2 };

function adviceFor(changes: Changes): readonly string[] {
  // Only `reads` exists in both.
  const summary = { ...healthy.summary, ...changes, reads: healthy.summary.reads };
  const workload = { ...healthy, ...changes, summary };
  const functions = functionsToCheck(workload).map((usage) => ({
    ...usage,
    signatures: usage.name === "price" ? ["public.price(integer)"] : [],
  }));
  return workloadAdvice(workload, "app", functions).map(
    ({ impact, message, fix }) => `${impact}: ${message}\n${fix}`,
  );
}

test.each<[string, Changes]>([
  ["a healthy system", {}],
  ["few reads", { ...calling("price", 999), reads: 999 }],
  ["a nearly idle system", { ...calling("price", 9000), now: AT + 86_400_000 }],
  ["an idle system without tracking", { isTracking: false, queries: 20 }],
  ["a rarely called function", calling("price", 999)],
  ["a minor reason", reason("not_a_read", 2499)],
  ["few unprepared statements", unprepared(2999)],
  ["slow unprepared statements", unprepared(9000, 500)],
  ["a statement cache that is rarely full", { cacheFullCalls: 1199 }],
  ["short waits", pool({ waits: 9000, wait_seconds: 9, waiting: 3, longest_wait_seconds: 0.1 })],
  ["an old burst", pool({ waits: 900, wait_seconds: 60, timeouts: 1, query_seconds: 9000 })],
  ["waits for a pool that is not full", pool({ ...waitingNow, in_use: 0 })],
  ["some pinned clients", pool({ pinned: 7 })],
  ["isolation work that has ended", isolation({ recent: 499 })],
  ["occasional probes", isolation({ work: "probe", recent: 2000 })],
  ["a reset in every transaction", isolation({ work: "reset", recent: 10_000 })],
  ["a migration", isolation({ reason: "utility_statement", activeMinutes: 2.7 })],
  ["warm-up", isolation({ work: "reparse", reason: "statement_not_cached", activeMinutes: 1 })],
])("no advice for %s", (_, changes) => {
  expect(adviceFor(changes)).toEqual([]);
});

test.each<[RegExp, Changes]>([
  [
    /price .* 40% of reads .*ALTER FUNCTION public.price\(integer\) STABLE/s,
    calling("price", 4000),
  ],
  [/^note: 40% .* writing_function/, calling("nextval", 4000)],
  [/^load: 90% .*load_balance_transactions = all/s, reason("read_write_transaction", 9000)],
  [/^load: 90% .*allow_sql_comments = on/s, reason("not_a_read", 9000)],
  [/^load: 90% .*Raise wal_fence_timeout.*consider strict/s, reason("not_replayed", 9000)],
  [/^note: 90% .*higher latency.*backend_weight to 0/s, reason("faster_on_primary", 9000)],
  [/50% .*auto_prepare.*6000 calls: SELECT " \[2J"/s, unprepared(6000, 1, 'SELECT\n"\x1b[2J"')],
  [/^load: 25% .*cache is full\nRaise max_prepared_statements/, { cacheFullCalls: 3000 }],
  [/too small \(size 10\): clients waited 30 s/, pool({ waits: 100, wait_seconds: 30 })],
  [/timeouts: 1/, pool({ waits: 1, wait_seconds: 120, timeouts: 1 })],
  [/too small .* 3 waiting now/, pool(waitingNow)],
  [/num_init_children/, pool({ ...waitingNow, node_id: null })],
  [/8 of 10 connections are pinned .*: temporary table/, pool({ pinned: 8 })],
  [/5 of 10 connections are pinned/, pool({ ...waitingNow, pinned: 5 })],
  [/track_statements is off/, { isTracking: false }],
  [/25% .* add "app" to stats_users/s, { hiddenCalls: 4000 }],
  [
    /50 inspections per 100 .*\nFunction public.audit, run by trigger log on items, executes .*\n.*%I/,
    isolation({ function: "public.audit", via: "trigger log on items" }),
  ],
  [
    /50 plan discards .*Function f is declared IMMUTABLE .*STABLE/s,
    isolation({ work: "plan_discard", reason: "immutable_reads_setting", function: "f" }),
  ],
  [
    /50 probes .*Statement "SET a.b = \$1" changes .*set_config\(\.\.\., true\)/s,
    isolation({ work: "probe", reason: "session_setting", query: "SET a.b = $1" }),
  ],
  [
    /Raise max_prepared_statements/,
    isolation({ work: "reparse", reason: "statement_not_cached", activeMinutes: 3.4 }),
  ],
  [/User "app" may not see which/, isolation({}, true)],
  [/too small/, { ...pool(waitingNow), ...isolation({ recent: 100 }) }],
])("advises %p", (expected, changes) => {
  expect(adviceFor(changes)).toEqual([expect.stringMatching(expected)]);
});

test("reports isolation work, not the pool size, as the cause of a busy pool", () => {
  const busy = isolation({ function: "f" });
  expect(adviceFor({ ...pool(waitingNow), ...busy })).toEqual([
    expect.stringContaining("Function f"),
    expect.stringMatching(/is busy with isolation work: 3 waiting now/),
  ]);
  expect(adviceFor({ ...pool({ ...waitingNow, user: "bob" }), ...busy })[1]).toMatch(/too small/);
});

test("lists the holders of a full pool, and reports idle transactions as the cause", () => {
  const holder = (seconds: number, changes: Partial<PoolHolder>): PoolHolder => ({
    ...{ ...id, node: nodeId(0) },
    ...{ state: "idle_in_transaction", pinReason: "", application: "web", clientUser: "app" },
    ...{ query: "TABLE carts", queryId: "", pid: 7, seconds, ...changes },
  });
  const holders = [
    holder(40, {}),
    holder(30, { application: "jobs" }),
    holder(29, { state: "pinned", pinReason: "LISTEN", application: "jobs" }),
    holder(1, { state: "active" }),
  ];
  expect(adviceFor(heldBy(holders))[0]?.split("\n")).toEqual([
    expect.stringContaining("is filled by idle transactions: 3 waiting now"),
    "Connection time while the pool was full (SHOW pool_holders):",
    "  70% idle in transaction after: TABLE carts",
    "  29% pinned: LISTEN, such as pool_pid 7",
    "By application:",
    "  59% jobs",
    "  41% web",
    expect.stringContaining("idle_in_transaction_session_timeout"),
  ]);
});

test("shows the block command only for a dominant active statement that needs no force", () => {
  const advice = (...changes: Partial<PoolHolder>[]) => {
    const holders = changes.map(
      (each): PoolHolder => ({
        ...{ ...id, node: nodeId(0) },
        ...{ state: "active", pinReason: "", application: "web", clientUser: "app", pid: 7 },
        ...{ query: "TABLE carts", queryId: "a1", seconds: 10, ...each },
      }),
    );
    return adviceFor(heldBy(holders)).join();
  };
  expect(advice({}, { application: "jobs" }, { queryId: "b2" })).toMatch(/block_statement .* a1/);
  for (const other of [
    advice({}, { queryId: "b2" }),
    advice({ queryId: "" }),
    advice({ state: "waiting" }),
    advice({ query: "DO $1" }),
    advice({ query: "COMMIT" }),
  ])
    expect(other).not.toContain("block_statement");
});
