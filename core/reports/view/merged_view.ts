/**
 * Merges the admin views of the worker processes. No function here spreads one worker's value into
 * its result, so a new field does not compile until it is merged.
 */

import type { NodeId } from "../../base/state.ts";
import { mergeIsolation, type PoolIsolation, totalsOnly } from "../isolation/counts.ts";
import {
  databaseCounters,
  fenceCounters,
  nodeCounters,
  poolCounters,
  processCounters,
  sumCounts,
} from "./counters.ts";
import { mergeHolders } from "./pool_holders.ts";
import { poolKey } from "./pool_usage.ts";
import type {
  AdminView,
  ConsoleClientView,
  Histogram,
  LoginDelaysView,
  LoginDelayView,
  NodeStats,
  NodeView,
  PooledClientView,
  PoolHolder,
  ProcessUsage,
  ProcessView,
  ServerPoolView,
  TotalsView,
  WaitingView,
} from "./view.ts";

/** A serializable snapshot of one worker's view. */
export type WorkerReport = {
  /** `index` is the slot number across all workers. */
  readonly slots: readonly { readonly index: number; readonly process: ProcessView }[];
  readonly pooledClients: readonly PooledClientView[];
  /** Only in full reports. */
  readonly consoleClients?: readonly ConsoleClientView[];
  readonly serverPools: readonly ServerPoolView[];
  readonly waiting: readonly WaitingView[];
  readonly totals: TotalsView;
  readonly isolation: readonly PoolIsolation[];
  readonly holders: readonly PoolHolder[];
  readonly loginDelays: LoginDelaysView;
  /** By node id. */
  readonly nodes: readonly NodeStats[];
  readonly usage: ProcessUsage;
  /** The PostgreSQL server processes to which it is connected. */
  readonly servers: readonly { readonly node: NodeId; readonly pid: number }[];
};

/** The parts of a report that end with the worker. */
export const noClients = {
  ...{ slots: [], pooledClients: [], serverPools: [], waiting: [], servers: [], holders: [] },
  loginDelays: { waitingCount: 0, origins: [] },
} as const satisfies Partial<WorkerReport>;

/** Extends the local view with the clients of all workers. `reports` includes the local process. */
export function mergedView(
  local: AdminView,
  reports: readonly WorkerReport[],
): Required<Omit<AdminView, "hiddenCalls">> {
  const all = <T>(of: (report: WorkerReport) => readonly T[]) => reports.flatMap(of);
  const { config, base, cluster, loadBalanceNode, version, startedAt, now, gate } = local;
  // The query cache requires a single process, and the workers' statements are fetched separately.
  const { cache, deleteCached, statements } = local;
  return {
    ...{ config, base, cluster, loadBalanceNode, version, startedAt, now, gate },
    ...{ cache, deleteCached, statements },
    workers: reports.length === 0 ? undefined : usageOf(reports),
    node: (id): Required<NodeView> => {
      const { pgStatus, healthCheck, locks } = local.node(id);
      return { pgStatus, healthCheck, locks, ...mergeNodeStats(id, reports) };
    },
    processes: () =>
      all(({ slots }) => slots)
        .sort((a, b) => a.index - b.index)
        .map(({ process }) => process),
    pooledClients: () => all(({ pooledClients }) => pooledClients),
    consoleClients: () => all(({ consoleClients = [] }) => consoleClients),
    serverPools: () => mergePools(all(({ serverPools }) => serverPools)),
    waiting: () => all(({ waiting }) => waiting),
    totals: () => mergeTotals(reports.map(({ totals }) => totals)),
    isolation: () => isolationOf(reports),
    holders: () => mergeHolders(all(({ holders }) => holders)),
    loginDelays: () => mergeDelays(reports.map(({ loginDelays }) => loginDelays)),
  };
}

/** Combines the counters of exited workers into one report. */
export function exitedWorkersReport(reports: readonly WorkerReport[]): WorkerReport {
  const length = Math.max(0, ...reports.map(({ nodes }) => nodes.length));
  return {
    ...noClients,
    totals: { ...mergeTotals(reports.map(({ totals }) => totals)), perSecond: new Map() },
    isolation: isolationOf(reports).map(totalsOnly),
    nodes: Array.from({ length }, (_, id) => mergeNodeStats(id, reports)),
    usage: { ...usageOf(reports), residentBytes: 0 },
  };
}

const sumBy = <T>(all: readonly T[], numberOf: (each: T) => number): number =>
  all.reduce((sum, each) => sum + numberOf(each), 0);

const usageOf = (reports: readonly WorkerReport[]): ProcessUsage => ({
  cpuSeconds: sumBy(reports, ({ usage }) => usage.cpuSeconds),
  residentBytes: sumBy(reports, ({ usage }) => usage.residentBytes),
});

function mergeNodeStats(id: number, reports: readonly WorkerReport[]): NodeStats {
  const parts = reports.flatMap(({ nodes }) => nodes[id] ?? []);
  return {
    counters: sumCounts(
      nodeCounters,
      parts.map(({ counters }) => counters),
    ),
    reasons: sumByIndex(parts.map(({ reasons }) => reasons)),
    waits: sumByIndex(parts.map(({ waits }) => waits)),
    fence: sumCounts(
      fenceCounters,
      parts.map(({ fence }) => fence),
    ),
  };
}

const isolationOf = (reports: readonly WorkerReport[]): readonly PoolIsolation[] =>
  mergeIsolation(reports.flatMap(({ isolation }) => isolation));

type Numbers = { readonly [index: number]: number };

function sumByIndex(lists: readonly Numbers[]): Numbers {
  const sums: number[] = [];
  for (const list of lists) {
    for (const [at, value] of Object.entries(list)) {
      sums[Number(at)] = (sums[Number(at)] ?? 0) + value;
    }
  }
  return sums;
}

function mergeMaps<V>(
  maps: readonly ReadonlyMap<string, V>[],
  join: (a: V, b: V) => V,
): ReadonlyMap<string, V> {
  const merged = new Map<string, V>();
  for (const [name, value] of maps.flatMap((map) => [...map])) {
    const existing = merged.get(name);
    merged.set(name, existing === undefined ? value : join(existing, value));
  }
  return merged;
}

/** Each worker has a separate pool for the same user, database and node. */
function mergePools(pools: readonly ServerPoolView[]): readonly ServerPoolView[] {
  const named = pools.map((pool) => {
    return new Map([[poolKey(pool), pool]]);
  });
  return [...mergeMaps(named, mergePool).values()];
}

const mergePool = (a: ServerPoolView, b: ServerPoolView): Required<ServerPoolView> => ({
  ...{ server: a.server, node: a.node, database: a.database, user: a.user, size: a.size },
  clients: a.clients + b.clients,
  inUse: a.inUse + b.inUse,
  pinned: a.pinned + b.pinned,
  idle: a.idle + b.idle,
  connecting: (a.connecting ?? 0) + (b.connecting ?? 0),
  waiting: a.waiting + b.waiting,
  waitingInternal: (a.waitingInternal ?? 0) + (b.waitingInternal ?? 0),
  longestWaitSeconds: Math.max(a.longestWaitSeconds, b.longestWaitSeconds),
  connections: [...a.connections, ...b.connections],
});

const mergeTotals = (all: readonly TotalsView[]): TotalsView => ({
  process: sumCounts(
    processCounters,
    all.map(({ process }) => process),
  ),
  loginFailures: mergeMaps(
    all.map(({ loginFailures }) => loginFailures),
    (a, b) => a + b,
  ),
  requests: mergeHistograms(all.map(({ requests }) => requests)),
  overhead: mergeHistograms(all.map(({ overhead }) => overhead)),
  waits: mergeHistograms(all.map(({ waits }) => waits)),
  pools: mergeMaps(
    all.map(({ pools }) => pools),
    ({ server, node, database, user, ...a }, b) => ({
      ...{ server, node, database, user },
      ...sumCounts(poolCounters, [a, b]),
    }),
  ),
  databases: mergeTraffic(all.map(({ databases }) => databases)),
  perSecond: mergeTraffic(all.map(({ perSecond }) => perSecond)),
});

const mergeTraffic = (maps: readonly TotalsView["databases"][]): TotalsView["databases"] =>
  mergeMaps(maps, (a, b) => sumCounts(databaseCounters, [a, b]));

const mergeHistograms = (all: readonly Histogram[]): Histogram => ({
  bounds: all[0]?.bounds ?? [],
  counts: sumByIndex(all.map(({ counts }) => counts)),
  sum: sumBy(all, ({ sum }) => sum),
});

/** Each worker sees all failed logins, but only its own waiting clients. */
function mergeDelays(all: readonly LoginDelaysView[]): LoginDelaysView {
  const origins = all.map((view) => {
    return new Map(view.origins.map((each) => [JSON.stringify([each.user, each.address]), each]));
  });
  const later = (a: LoginDelayView, b: LoginDelayView) => {
    return { ...(a.count < b.count ? b : a), waiting: a.waiting + b.waiting };
  };
  return {
    waitingCount: sumBy(all, ({ waitingCount }) => waitingCount),
    origins: [...mergeMaps(origins, later).values()],
  };
}
