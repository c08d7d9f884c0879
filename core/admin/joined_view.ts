/** Merges the admin views of the worker processes. */
import type { NodeId } from "../base/state.ts";
import type {
  AdminView,
  DatabaseTraffic,
  Histogram,
  LoginDelaysView,
  LoginDelayView,
  NodeCountersView,
  NodeView,
  ProcessUsage,
  ProcessView,
  ServerPoolView,
  SharingClientView,
  TimesView,
  WaitingView,
} from "./view.ts";

/** A serializable snapshot of one worker's view. */
export type WorkerReport = {
  /** `index` is the slot number across all workers. */
  readonly places: readonly { readonly index: number; readonly process: ProcessView }[];
  readonly sharingClients: readonly SharingClientView[];
  readonly serverPools: readonly ServerPoolView[];
  readonly waiting: readonly WaitingView[];
  readonly times: TimesView;
  readonly refusals: ReadonlyMap<string, number>;
  readonly loginDelays: LoginDelaysView;
  /** By node id. */
  readonly nodes: readonly Pick<NodeView, "counters" | "reasons" | "waits">[];
  readonly usage: ProcessUsage;
  /** The PostgreSQL server processes to which it is connected. */
  readonly servers: readonly { readonly node: NodeId; readonly pid: number }[];
};

/** Extends the local view with the clients of all workers. `reports` includes the local process. */
export function joinedView(own: AdminView, reports: readonly WorkerReport[]): AdminView {
  const all = <T>(of: (report: WorkerReport) => readonly T[]) => reports.flatMap(of);
  return {
    ...own,
    workers: sumOf<ProcessUsage>(reports.map(({ usage }) => usage)),
    node: (id) => {
      const node = own.node(id);
      return { ...node, ...countedAt(node, id, reports) };
    },
    processes: () =>
      all(({ places }) => places)
        .sort((a, b) => a.index - b.index)
        .map(({ process }) => process),
    sharingClients: () => all(({ sharingClients }) => sharingClients),
    serverPools: () => joinedPools(all(({ serverPools }) => serverPools)),
    waiting: () => all(({ waiting }) => waiting),
    times: () => joinedTimes(reports.map(({ times }) => times)),
    refusals: () => joinedRefusals(reports),
    loginDelays: () => joinedDelays(reports.map(({ loginDelays }) => loginDelays)),
  };
}

/** Combines the counters of exited workers into one report. */
export function formerReport(reports: readonly WorkerReport[]): WorkerReport {
  const usage = sumOf<ProcessUsage>(reports.map((report) => report.usage));
  const [most = []] = reports.map(({ nodes }) => nodes).sort((a, b) => b.length - a.length);
  return {
    ...{ places: [], sharingClients: [], serverPools: [], waiting: [], servers: [] },
    times: { ...joinedTimes(reports.map(({ times }) => times)), perSecond: new Map() },
    refusals: joinedRefusals(reports),
    loginDelays: {
      delayedCount: reports.reduce((sum, { loginDelays }) => sum + loginDelays.delayedCount, 0),
      ...{ waitingCount: 0, origins: [] },
    },
    nodes: most.map((own, id) => countedAt(own, id, reports)),
    usage: { cpuSeconds: usage?.cpuSeconds ?? 0, residentBytes: 0 },
  };
}

type Counted = WorkerReport["nodes"][number];

function countedAt(own: Counted, id: number, reports: readonly WorkerReport[]): Counted {
  const parts = reports.flatMap(({ nodes }) => nodes[id] ?? []);
  return {
    counters: sumOf<NodeCountersView>(parts.map(({ counters }) => counters)) ?? own.counters,
    reasons: added(parts.map(({ reasons }) => reasons)),
    waits: added(parts.map(({ waits }) => waits)),
  };
}

const joinedRefusals = (reports: readonly WorkerReport[]): ReadonlyMap<string, number> =>
  joinedMaps(
    reports.map(({ refusals }) => refusals),
    (a, b) => a + b,
  );

type Numbers = { readonly [index: number]: number };

function added(lists: readonly Numbers[]): Numbers {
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

function joinedMaps<V>(
  maps: readonly ReadonlyMap<string, V>[],
  join: (a: V, b: V) => V,
): ReadonlyMap<string, V> {
  const joined = new Map<string, V>();
  for (const [name, value] of maps.flatMap((map) => [...map])) {
    const known = joined.get(name);
    joined.set(name, known === undefined ? value : join(known, value));
  }
  return joined;
}

/** Each worker has a separate pool for the same user, database and node. */
function joinedPools(pools: readonly ServerPoolView[]): readonly ServerPoolView[] {
  const named = pools.map((pool) => {
    return new Map([[JSON.stringify([pool.node, pool.database, pool.user]), pool]]);
  });
  return [...joinedMaps(named, joinedPool).values()];
}

const joinedPool = (a: ServerPoolView, b: ServerPoolView): ServerPoolView => ({
  ...a,
  clients: a.clients + b.clients,
  inUse: a.inUse + b.inUse,
  idle: a.idle + b.idle,
  waiting: a.waiting + b.waiting,
  longestWaitSeconds: Math.max(a.longestWaitSeconds, b.longestWaitSeconds),
  timeouts: a.timeouts + b.timeouts,
  connections: [...a.connections, ...b.connections],
});

const joinedTimes = (all: readonly TimesView[]): TimesView => ({
  requests: joinedHistogram(all.map(({ requests }) => requests)),
  own: joinedHistogram(all.map(({ own }) => own)),
  waits: joinedHistogram(all.map(({ waits }) => waits)),
  databases: joinedTraffic(all.map(({ databases }) => databases)),
  perSecond: joinedTraffic(all.map(({ perSecond }) => perSecond)),
});

const joinedTraffic = (maps: readonly TimesView["databases"][]): TimesView["databases"] =>
  joinedMaps(maps, (a, b) => sumOf<DatabaseTraffic>([a, b]) ?? a);

const joinedHistogram = (all: readonly Histogram[]): Histogram => ({
  bounds: all[0]?.bounds ?? [],
  counts: added(all.map(({ counts }) => counts)),
  sum: all.reduce((total, { sum }) => total + sum, 0),
});

/** Each worker sees all failed logins, but only its own waiting clients. */
function joinedDelays(all: readonly LoginDelaysView[]): LoginDelaysView {
  const origins = all.map((view) => {
    return new Map(view.origins.map((each) => [JSON.stringify([each.user, each.address]), each]));
  });
  const later = (a: LoginDelayView, b: LoginDelayView) => {
    return { ...(a.count < b.count ? b : a), waiting: a.waiting + b.waiting };
  };
  return {
    delayedCount: all.reduce((sum, { delayedCount }) => sum + delayedCount, 0),
    waitingCount: all.reduce((sum, { waitingCount }) => sum + waitingCount, 0),
    origins: [...joinedMaps(origins, later).values()],
  };
}
