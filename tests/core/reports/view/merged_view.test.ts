import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { showPoolServerPools } from "../../../../core/reports/show/pooling.ts";
import {
  type CounterTable,
  databaseCounters,
  fenceCounters,
  mapCounters,
  nodeCounters,
  poolCounters,
  processCounters,
} from "../../../../core/reports/view/counters.ts";
import {
  exitedWorkersReport,
  mergedView,
  type WorkerReport,
} from "../../../../core/reports/view/merged_view.ts";
import { poolKey } from "../../../../core/reports/view/pool_usage.ts";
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
  ...{ size: 20, pinned: 0, longestWaitSeconds: 4, connections: [] },
};

const report = (change: Partial<WorkerReport>): WorkerReport => ({
  slots: [],
  pooledClients: [],
  serverPools: [shared],
  waiting: [],
  totals: {
    process: view.totals().process,
    loginFailures: new Map([["28P01", 1]]),
    ...{ requests: times, overhead: times, waits: times },
    ...{ databases: new Map([["app", traffic]]), pools: new Map(), perSecond: new Map() },
  },
  loginDelays: {
    ...{ waitingCount: 1 },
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
    report({
      slots: [{ index: 0, process: waiting }],
      totals: { ...report({}).totals, loginFailures: new Map([["28P01", 2]]) },
    }),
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
    { ...shared, clients: 6, inUse: 2, idle: 4, waitingInternal: 0, connecting: 0 },
  ]);
  expect(joined.totals().requests).toEqual({ bounds: [1, 2], counts: [2, 0, 4], sum: 6 });
  expect(joined.totals().databases.get("app")).toMatchObject({ queries: 4, sent: 40 });
  expect(joined.totals().loginFailures).toEqual(new Map([["28P01", 3]]));
  expect(joined.loginDelays()).toMatchObject({
    waitingCount: 2,
    origins: [{ user: "ann", count: 5, waiting: 2 }],
  });
});

test("every declared counter is summed over running and exited workers", () => {
  const counts = <Name extends string>(table: CounterTable<Name>, times: number) =>
    mapCounters(table, (_, index) => (index + 1) * times);
  const id = { node: shared.node, database: shared.database, user: shared.user };
  const totals = (times: number) => ({
    process: counts(processCounters, times),
    databases: new Map([["app", counts(databaseCounters, times)]]),
    pools: new Map([[poolKey(id), { ...id, ...counts(poolCounters, times) }]]),
  });
  const node = (times: number) => ({
    counters: counts(nodeCounters, times),
    fence: counts(fenceCounters, times),
  });
  const worker = report({
    totals: { ...view.totals(), ...totals(1) },
    nodes: [{ reasons: [], waits: [], ...node(1) }],
  });
  const merged = mergedView(view, [exitedWorkersReport([worker, worker]), worker]);
  const { process, databases, pools } = merged.totals();
  expect({ process, databases, pools }).toEqual(totals(3));
  expect(merged.node(nodeId(0))).toMatchObject(node(3));
  const { timeouts, rejections } = counts(poolCounters, 3);
  const [row] = showPoolServerPools(merged).rows;
  expect(row?.slice(8, 10).map(Number)).toEqual([timeouts, rejections]);
});

test("counters of exited workers are merged into one report", () => {
  const [one, other] = [report({ slots: [{ index: 1, process: busy }] }), report({})];
  const former = exitedWorkersReport([exitedWorkersReport([one]), other]);
  expect(former).toMatchObject({ slots: [], serverPools: [], usage: { cpuSeconds: 4 } });
  const counted = (reports: readonly WorkerReport[]) => {
    const joined = mergedView(view, reports);
    const { counters, reasons, waits } = joined.node(nodeId(1));
    const { requests, databases } = joined.totals();
    return {
      counters,
      reasons,
      waits,
      requests,
      databases,
      refusals: joined.totals().loginFailures,
    };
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
