/** The counters of isolation work, and how they are summed. */
import { type IsolationReason, type IsolationWork, isolationWork } from "./isolation.ts";

export type IsolationCount = {
  readonly work: IsolationWork;
  readonly reason: IsolationReason | "unknown";
  /** The source: see `IsolationCause`. All three are empty if it is unknown, evicted or hidden. */
  readonly function: string;
  readonly via: string;
  /** Has no constants. */
  readonly query: string;
  readonly count: number;
  /** Like `count`, but decays, so that it covers about the last ten minutes. */
  readonly recent: number;
  /** The number of minutes with such work. Decays in the same way. */
  readonly activeMinutes: number;
};

/** The work of one shared pool, on all nodes. */
export type PoolIsolation = {
  readonly database: string;
  readonly user: string;
  /** Of all users of the database. Decays like `IsolationCount.recent`. */
  readonly recentTransactions: number;
  readonly counts: readonly IsolationCount[];
  /** The viewer may not see the sources. */
  readonly isRedacted?: boolean;
};

export const NO_SOURCE = { function: "", via: "", query: "" } as const;

/** The approximate server time of each kind of work, in short transactions. */
const COSTS: Readonly<Record<IsolationWork, number>> = {
  inspection: 15,
  probe: 1,
  reset: 0.1,
  plan_discard: 1,
  reparse: 1,
};

type Recent = Pick<IsolationCount, "work" | "recent">;

export const recentCost = (counts: readonly Recent[]): number =>
  counts.reduce((sum, { work, recent }) => sum + recent * COSTS[work], 0);

export const byRecentCost = (a: Recent, b: Recent): number => recentCost([b]) - recentCost([a]);

export const totalsOf = ({ counts }: PoolIsolation): Record<IsolationWork, number> => {
  const totals = Object.fromEntries(isolationWork.map((work) => [work, 0]));
  for (const { work, count } of counts) totals[work] = (totals[work] ?? 0) + count;
  return totals as Record<IsolationWork, number>;
};

export const countKey = (of: Omit<IsolationCount, "count" | "recent" | "activeMinutes">): string =>
  `${of.work}\0${of.reason}\0${of.function}\0${of.via}\0${of.query}`;

const sumCounts = (a: IsolationCount, b: IsolationCount): IsolationCount => ({
  ...a,
  count: a.count + b.count,
  recent: a.recent + b.recent,
  activeMinutes: Math.max(a.activeMinutes, b.activeMinutes),
});

const mergeCounts = (counts: readonly IsolationCount[]): IsolationCount[] =>
  [...Map.groupBy(counts, countKey).values()].map((group) => group.reduce(sumCounts));

/** Leaves one count per work and reason. */
export const withoutSources = (pool: PoolIsolation): PoolIsolation => ({
  ...pool,
  counts: mergeCounts(pool.counts.map((count) => ({ ...count, ...NO_SOURCE }))),
});

const sumPools = (a: PoolIsolation, b: PoolIsolation): PoolIsolation => ({
  ...a,
  recentTransactions: a.recentTransactions + b.recentTransactions,
  counts: mergeCounts([...a.counts, ...b.counts]),
});

/** Each worker has its own counters for a pool. */
export function mergeIsolation(pools: readonly PoolIsolation[]): PoolIsolation[] {
  const groups = Map.groupBy(pools, ({ database, user }) => `${database}\0${user}`);
  return [...groups.values()].map((group) => group.reduce(sumPools));
}

/** What remains after a worker exits: nothing that would have to decay or be evicted. */
export const totalsOnly = (pool: PoolIsolation): PoolIsolation =>
  withoutSources({
    ...pool,
    recentTransactions: 0,
    counts: pool.counts.map((count) => ({ ...count, recent: 0, activeMinutes: 0 })),
  });

export const costliestPools = (pools: readonly PoolIsolation[]): PoolIsolation[] =>
  pools.toSorted((a, b) => recentCost(b.counts) - recentCost(a.counts));

export type IsolationCauseRow = IsolationCount & Pick<PoolIsolation, "database" | "user">;

/** The counts of all pools, the highest recent cost first. */
export const costliestCauses = (pools: readonly PoolIsolation[]): IsolationCauseRow[] =>
  pools
    .flatMap(({ database, user, counts }) => counts.map((count) => ({ database, user, ...count })))
    .sort(byRecentCost);
