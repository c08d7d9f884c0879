import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import {
  exitedWorkersReport,
  mergedView,
  type WorkerReport,
} from "../../../../core/reports/view/merged_view.ts";
import { noWaits } from "../../../../core/reports/view/pool_usage.ts";
import type { ServerPoolView } from "../../../../core/reports/view/view.ts";
import { busy, view, waiting } from "../views.ts";

const traffic = {
  queries: 2,
  transactions: 1,
  received: 10,
  sent: 20,
  queryMs: 1,
  transactionMs: 1,
  assignments: 1,
  waitMs: 0,
};
const times = { bounds: [1, 2], counts: new Float64Array([1, 0, 2]), sum: 3 };
const shared: ServerPoolView = {
  ...{ node: nodeId(0), database: "app", user: "ann", clients: 3, inUse: 1, idle: 2, waiting: 0 },
  ...{ size: 20, pinned: 0, longestWaitSeconds: 4, connections: [], timeouts: 1, rejections: 0 },
};

const report = (change: Partial<WorkerReport>): WorkerReport => ({
  slots: [],
  pooledClients: [],
  serverPools: [shared],
  waiting: [],
  times: {
    ...{ requests: times, overhead: times, waits: times },
    ...{ databases: new Map([["app", traffic]]), poolWaits: new Map(), perSecond: new Map() },
  },
  loginFailures: new Map([["28P01", 1]]),
  loginDelays: {
    ...{ delayedCount: 1, waitingCount: 1 },
    origins: [{ user: "ann", address: "::1", count: 5, sinceMs: 0, delayMs: 9, waiting: 1 }],
  },
  nodes: [view.node(nodeId(0)), view.node(nodeId(1))],
  servers: [],
  isolation: [],
  holders: [],
  usage: { cpuSeconds: 2, residentBytes: 10 },
  ...change,
});

test("the clients of several workers are shown as those of one pgpool", () => {
  const joined = mergedView(view, [
    report({ slots: [{ index: 1, process: busy }] }),
    report({ slots: [{ index: 0, process: waiting }], loginFailures: new Map([["28P01", 2]]) }),
  ]);
  expect(joined.workers).toEqual({ cpuSeconds: 4, residentBytes: 20 });
  expect(joined.processes()).toEqual([waiting, busy]);
  const { counters, reasons, pgStatus } = view.node(nodeId(1));
  const node = joined.node(nodeId(1));
  expect(node.counters.select).toBe(2 * counters.select);
  expect(node.pgStatus).toBe(pgStatus);
  for (const [at, count] of Object.entries(reasons))
    expect(node.reasons[Number(at)]).toBe(2 * count);
  expect(joined.serverPools()).toEqual([
    { ...shared, clients: 6, inUse: 2, idle: 4, timeouts: 2, waitingInternal: 0, connecting: 0 },
  ]);
  expect(joined.times().requests).toEqual({ bounds: [1, 2], counts: [2, 0, 4], sum: 6 });
  expect(joined.times().databases.get("app")).toMatchObject({ queries: 4, sent: 40 });
  expect(joined.loginFailures()).toEqual(new Map([["28P01", 3]]));
  expect(joined.loginDelays()).toMatchObject({
    waitingCount: 2,
    origins: [{ user: "ann", count: 5, waiting: 2 }],
  });
});

test("evictions are summed over running and exited workers", () => {
  const waits = { database: "app", user: "ann", ...noWaits, evictions: 3 };
  const own = report({ times: { ...report({}).times, poolWaits: new Map([["pool", waits]]) } });
  const { poolWaits } = mergedView(view, [exitedWorkersReport([own]), own]).times();
  expect(poolWaits.get("pool")?.evictions).toBe(6);
});

test("fence waits are summed over running and exited workers", () => {
  const exited = exitedWorkersReport([report({})]);
  const { fence } = mergedView(view, [exited, report({})]).node(nodeId(1));
  expect(fence).toEqual({ waits: 16, timeouts: 4, waitMs: 60 });
});

test("counters of exited workers are merged into one report", () => {
  const [one, other] = [report({ slots: [{ index: 1, process: busy }] }), report({})];
  const former = exitedWorkersReport([exitedWorkersReport([one]), other]);
  expect(former).toMatchObject({ slots: [], serverPools: [], usage: { cpuSeconds: 4 } });
  const counted = (reports: readonly WorkerReport[]) => {
    const joined = mergedView(view, reports);
    const { counters, reasons, waits } = joined.node(nodeId(1));
    const { requests, databases } = joined.times();
    return { counters, reasons, waits, requests, databases, refusals: joined.loginFailures() };
  };
  expect(counted([former])).toEqual(counted([one, other]));
});

test("isolation work is summed by cause, and an exited worker leaves only its totals", () => {
  const cause = { work: "probe", reason: "session_object", via: "", query: "" } as const;
  const counts = [{ ...cause, function: "f", count: 5, recent: 4, activeMinutes: 2 }];
  const pool = { database: "app", user: "ann", recentTransactions: 10, counts };
  const worker = report({ isolation: [pool] });
  const all = [worker, worker, exitedWorkersReport([worker]), report({})];
  expect(mergedView(view, all).isolation()).toEqual([
    {
      ...pool,
      recentTransactions: 20,
      counts: [
        { ...cause, function: "f", count: 10, recent: 8, activeMinutes: 2 },
        { ...cause, function: "", count: 5, recent: 0, activeMinutes: 0 },
      ],
    },
  ]);
});
