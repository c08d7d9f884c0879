/** Merges the admin views of the worker processes. */

import type { NodeId } from "../../base/state.ts";
import { mergeIsolation, type PoolIsolation, totalsOnly } from "../isolation/counts.ts";
import { mergeHolders } from "./pool_holders.ts";
import { poolKey } from "./pool_usage.ts";
import type {
  AdminView,
  ConsoleClientView,
  DatabaseTraffic,
  Histogram,
  LoginDelaysView,
  LoginDelayView,
  NodeCountersView,
  NodeView,
  PooledClientView,
  PoolHolder,
  ProcessUsage,
  ProcessView,
  ServerPoolView,
  TimesView,
  WaitingView,
} from "./view.ts";

type NodeStats = Pick<NodeView, "counters" | "reasons" | "waits" | "fence">;

/** A serializable snapshot of one worker's view. */
export type WorkerReport = {
  /** `index` is the slot number across all workers. */
  readonly slots: readonly { readonly index: number; readonly process: ProcessView }[];
  readonly pooledClients: readonly PooledClientView[];
  /** Only in full reports. */
  readonly consoleClients?: readonly ConsoleClientView[];
  readonly serverPools: readonly ServerPoolView[];
  readonly waiting: readonly WaitingView[];
  readonly times: TimesView;
  readonly isolation: readonly PoolIsolation[];
  readonly holders: readonly PoolHolder[];
  readonly loginFailures: ReadonlyMap<string, number>;
  readonly loginDelays: LoginDelaysView;
  /** By node id. */
  readonly nodes: readonly NodeStats[];
  readonly usage: ProcessUsage;
  /** The PostgreSQL server processes to which it is connected. */
  readonly servers: readonly { readonly node: NodeId; readonly pid: number }[];
};

/** Extends the local view with the clients of all workers. `reports` includes the local process. */
export function mergedView(local: AdminView, reports: readonly WorkerReport[]): AdminView {
  const all = <T>(of: (report: WorkerReport) => readonly T[]) => reports.flatMap(of);
  return {
    ...local,
    workers: sumOf<ProcessUsage>(reports.map(({ usage }) => usage)),
    node: (id) => {
      const node = local.node(id);
      return { ...node, ...mergeNodeStats(node, id, reports) };
    },
    processes: () =>
      all(({ slots }) => slots)
        .sort((a, b) => a.index - b.index)
        .map(({ process }) => process),
    pooledClients: () => all(({ pooledClients }) => pooledClients),
    consoleClients: () => all(({ consoleClients = [] }) => consoleClients),
    serverPools: () => mergePools(all(({ serverPools }) => serverPools)),
    waiting: () => all(({ waiting }) => waiting),
    times: () => mergeTimes(reports.map(({ times }) => times)),
    isolation: () => isolationOf(reports),
    holders: () => mergeHolders(all(({ holders }) => holders)),
    loginFailures: () => mergeLoginFailures(reports),
    loginDelays: () => mergeDelays(reports.map(({ loginDelays }) => loginDelays)),
  };
}

/** Combines the counters of exited workers into one report. */
export function exitedWorkersReport(reports: readonly WorkerReport[]): WorkerReport {
  const usage = sumOf<ProcessUsage>(reports.map((report) => report.usage));
  const [longest = []] = reports.map(({ nodes }) => nodes).sort((a, b) => b.length - a.length);
  return {
    ...{ slots: [], pooledClients: [], serverPools: [], waiting: [], servers: [], holders: [] },
    times: { ...mergeTimes(reports.map(({ times }) => times)), perSecond: new Map() },
    isolation: isolationOf(reports).map(totalsOnly),
    loginFailures: mergeLoginFailures(reports),
    loginDelays: {
      delayedCount: reports.reduce((sum, { loginDelays }) => sum + loginDelays.delayedCount, 0),
      ...{ waitingCount: 0, origins: [] },
    },
    nodes: longest.map((local, id) => mergeNodeStats(local, id, reports)),
    usage: { cpuSeconds: usage?.cpuSeconds ?? 0, residentBytes: 0 },
  };
}

function mergeNodeStats(local: NodeStats, id: number, reports: readonly WorkerReport[]): NodeStats {
  const parts = reports.flatMap(({ nodes }) => nodes[id] ?? []);
  return {
    counters: sumOf<NodeCountersView>(parts.map(({ counters }) => counters)) ?? local.counters,
    reasons: sumByIndex(parts.map(({ reasons }) => reasons)),
    waits: sumByIndex(parts.map(({ waits }) => waits)),
    fence: sumOf(parts.map(({ fence }) => fence)) ?? local.fence,
  };
}

const isolationOf = (reports: readonly WorkerReport[]): readonly PoolIsolation[] =>
  mergeIsolation(reports.flatMap(({ isolation }) => isolation));

const mergeLoginFailures = (reports: readonly WorkerReport[]): ReadonlyMap<string, number> =>
  mergeMaps(
    reports.map(({ loginFailures }) => loginFailures),
    (a, b) => a + b,
  );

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

/** Adds up the numbers of each property. Undefined for an empty list. */
function sumOf<T extends { readonly [K in keyof T]: number }>(parts: readonly T[]): T | undefined {
  return parts.reduce<T | undefined>((sum, part) => {
    if (sum === undefined) return part;
    const names = Object.keys(part) as (keyof T)[];
    return Object.fromEntries(names.map((name) => [name, sum[name] + part[name]])) as T;
  }, undefined);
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

const mergePool = (a: ServerPoolView, b: ServerPoolView): ServerPoolView => ({
  ...a,
  clients: a.clients + b.clients,
  inUse: a.inUse + b.inUse,
  pinned: a.pinned + b.pinned,
  idle: a.idle + b.idle,
  connecting: (a.connecting ?? 0) + (b.connecting ?? 0),
  waiting: a.waiting + b.waiting,
  waitingInternal: (a.waitingInternal ?? 0) + (b.waitingInternal ?? 0),
  longestWaitSeconds: Math.max(a.longestWaitSeconds, b.longestWaitSeconds),
  timeouts: a.timeouts + b.timeouts,
  rejections: a.rejections + b.rejections,
  connections: [...a.connections, ...b.connections],
});

const mergeTimes = (all: readonly TimesView[]): TimesView => ({
  requests: mergeHistograms(all.map(({ requests }) => requests)),
  overhead: mergeHistograms(all.map(({ overhead }) => overhead)),
  waits: mergeHistograms(all.map(({ waits }) => waits)),
  poolWaits: mergeMaps(
    all.map(({ poolWaits }) => poolWaits),
    (a, b) => ({
      ...a,
      waits: a.waits + b.waits,
      waitSeconds: a.waitSeconds + b.waitSeconds,
      timeouts: a.timeouts + b.timeouts,
      rejections: a.rejections + b.rejections,
      evictions: a.evictions + b.evictions,
    }),
  ),
  databases: mergeTraffic(all.map(({ databases }) => databases)),
  perSecond: mergeTraffic(all.map(({ perSecond }) => perSecond)),
});

const mergeTraffic = (maps: readonly TimesView["databases"][]): TimesView["databases"] =>
  mergeMaps(maps, (a, b) => sumOf<DatabaseTraffic>([a, b]) ?? a);

const mergeHistograms = (all: readonly Histogram[]): Histogram => ({
  bounds: all[0]?.bounds ?? [],
  counts: sumByIndex(all.map(({ counts }) => counts)),
  sum: all.reduce((total, { sum }) => total + sum, 0),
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
    delayedCount: all.reduce((sum, { delayedCount }) => sum + delayedCount, 0),
    waitingCount: all.reduce((sum, { waitingCount }) => sum + waitingCount, 0),
    origins: [...mergeMaps(origins, later).values()],
  };
}
