/**
 * Low-overhead latency and traffic statistics. Bytes and requests are counted per database, but
 * only about 500 requests per second are timed, each weighted by those skipped before it.
 */

import type { PoolIsolation } from "../../core/reports/isolation/counts.ts";
import {
  type DatabaseTraffic,
  databaseCounters,
  type PoolCounts,
  poolCounters,
  processCounters,
  sumCounts,
  zeroCounts,
} from "../../core/reports/view/counters.ts";
import { poolKey } from "../../core/reports/view/pool_usage.ts";
import type { Histogram, PoolId, TotalsView } from "../../core/reports/view/view.ts";
import { add, namedCounters, newCounters, TRAFFIC } from "./counter_arrays.ts";
import { HolderStats } from "./holder_stats.ts";
import { IsolationCounters, type IsolationStats, MaskedQueries } from "./isolation_stats.ts";
import { RequestSample } from "./request_sample.ts";
import { StatementStats } from "./statement_stats.ts";

/** Bucket upper bounds in seconds. */
const BOUNDS: readonly number[] = [
  0.0001, 0.00025, 0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1, 2.5, 5, 10,
  30, 60,
];

class Distribution {
  /** Counts per bucket. The last is the overflow bucket. */
  readonly #counts = new Float64Array(BOUNDS.length + 1);
  #sum = 0;

  add(seconds: number, weight = 1): void {
    let at = 0;
    while (at < BOUNDS.length && seconds > (BOUNDS[at] as number)) at++;
    this.#counts[at] = (this.#counts[at] as number) + weight;
    this.#sum += seconds * weight;
  }

  snapshot(): Histogram {
    return { bounds: BOUNDS, counts: this.#counts.slice(), sum: this.#sum };
  }
}

/** How many databases, and how many pools, keep their statistics without having a client. */
export const UNUSED_MAX = 500;
/** Holds the counts of evicted databases, so that totals never decrease. */
const EVICTED = "(evicted)";

/** Removes and returns the unused entries beyond `UNUSED_MAX`. Keeps the map in order of last use. */
function evictOldest<V>(
  entries: Map<string, V>,
  isUsed: (key: string, value: V) => boolean,
): [string, V][] {
  const unused: [string, V][] = [];
  for (const [key, value] of [...entries]) {
    if (!isUsed(key, value)) unused.push([key, value]);
    else if (entries.delete(key)) entries.set(key, value);
  }
  const evicted = unused.slice(0, -UNUSED_MAX);
  for (const [key] of evicted) entries.delete(key);
  return evicted;
}

export type WaitCounter = (ms: number, failure?: WaitFailure) => void;
/** The counter for a wait that ended with an error. */
export type WaitFailure = "timeouts" | "rejections";

type MutablePoolCounts = Record<keyof PoolCounts, number>;

/** Per-engine statistics. Times are monotonic milliseconds. */
export class Meters {
  readonly now: () => number;
  readonly requests = new Distribution();
  readonly overhead = new Distribution();
  readonly waits = new Distribution();
  readonly process = zeroCounts(processCounters);
  readonly statements = new StatementStats();
  readonly holders = new HolderStats();
  readonly #isolation = new Map<string, IsolationCounters>();
  readonly #maskedQueries = new MaskedQueries();
  readonly #databases = new Map<string, Float64Array>();
  readonly #pools = new Map<string, PoolId & MutablePoolCounts>();
  readonly #loginFailures = new Map<string, number>();
  #perSecond: ReadonlyMap<string, DatabaseTraffic> = new Map();
  #seconds = 0;
  #before: ReadonlyMap<string, Float64Array> = new Map();
  readonly #sample = new RequestSample();

  constructor(steadyClock: () => number) {
    this.now = steadyClock;
  }

  /** Plain data, which can be sent to another process. */
  totals(): TotalsView {
    const named = [...this.#databases].map(
      ([name, traffic]) => [name, namedCounters(traffic, databaseCounters)] as const,
    );
    return {
      process: this.process,
      loginFailures: this.#loginFailures,
      requests: this.requests.snapshot(),
      overhead: this.overhead.snapshot(),
      waits: this.waits.snapshot(),
      pools: this.#pools,
      databases: new Map(named),
      perSecond: this.#perSecond,
    };
  }

  get isolation(): readonly PoolIsolation[] {
    return [...this.#isolation.values()].map((pool) => pool.view());
  }

  /** A number that changes whenever a counter does. */
  get activity(): number {
    const pools = sumCounts(poolCounters, [...this.#pools.values()]);
    const named = [Object.values(this.process), Object.values(pools), this.#loginFailures.values()];
    let total = 0;
    for (const counts of [...named, ...this.#databases.values()])
      for (const count of counts) total += count;
    return total;
  }

  countLoginFailure(sqlstate: string): void {
    this.#loginFailures.set(sqlstate, (this.#loginFailures.get(sqlstate) ?? 0) + 1);
  }

  /** A database's counters, indexed by `TRAFFIC`. */
  of(database: string): Float64Array {
    let traffic = this.#databases.get(database);
    if (traffic === undefined) {
      traffic = newCounters(databaseCounters);
      this.#databases.set(database, traffic);
    }
    return traffic;
  }

  /** Counts waits for the pool and its database. The caller adds them to the histogram. */
  waitCounterOf(id: PoolId): WaitCounter {
    const key = poolKey(id);
    return (ms, failure) => {
      const totals = this.ofPool(id, key);
      totals.waits++;
      totals.waitSeconds += ms / 1000;
      if (failure !== undefined) totals[failure]++;
      add(this.of(id.database), TRAFFIC.waitMs, ms);
    };
  }

  /** Created on first use, so that failed logins add no entries. Do not retain it: it can be evicted. */
  ofPool(id: PoolId, key = poolKey(id)): MutablePoolCounts {
    let totals = this.#pools.get(key);
    if (totals === undefined) {
      totals = { ...id, ...zeroCounts(poolCounters) };
      this.#pools.set(key, totals);
    }
    return totals;
  }

  /** `id` has no node: the work on all nodes is counted together. */
  isolationOf(id: PoolId): IsolationStats {
    const key = poolKey(id);
    const transactions = () => this.#databases.get(id.database)?.[TRAFFIC.transactions] ?? 0;
    return {
      record: (work, cause) => {
        let pool = this.#isolation.get(key);
        if (pool === undefined) {
          pool = new IsolationCounters(id, this.#maskedQueries, transactions);
          this.#isolation.set(key, pool);
        }
        pool.record(work, cause);
      },
    };
  }

  /** Bounds the entries without clients. Test databases and temporary roles never return. */
  #evictUnused(inUse: Iterable<PoolId>): void {
    const size = Math.max(this.#databases.size, this.#pools.size, this.#isolation.size);
    if (size <= UNUSED_MAX) return;
    const users = new Map<string, Set<string>>();
    for (const { database, user } of inUse)
      users.set(database, (users.get(database) ?? new Set<string>()).add(user));
    const hasClients = ({ database, user }: PoolId) => users.get(database)?.has(user) === true;
    evictOldest(this.#pools, (_, id) => hasClients(id));
    evictOldest(this.#isolation, (_, { id }) => hasClients(id));
    const evicted = evictOldest(this.#databases, (name) => name === EVICTED || users.has(name));
    for (const [, counters] of evicted) {
      const totals = this.of(EVICTED);
      totals.set(counters.map((count, index) => count + (totals[index] ?? 0)));
    }
  }

  /** The next request's sample weight; 0 if it is not sampled. */
  nextWeight(): number {
    return this.#sample.nextWeight();
  }

  /** Called once a second. `inUse` is read at most once a minute. */
  tick(inUse: Iterable<PoolId> = []): void {
    this.#sample.tick();
    this.#seconds++;
    const isFirst = this.#before.size === 0;
    if (isFirst) this.#perSecond = this.#rates();
    if (this.#seconds < 60) return;
    if (!isFirst) this.#perSecond = this.#rates();
    this.#evictUnused(inUse);
    for (const pool of this.#isolation.values()) pool.decay();
    this.holders.decay();
    this.#before = new Map([...this.#databases].map(([name, traffic]) => [name, traffic.slice()]));
    this.#seconds = 0;
  }

  /** Per-second rates since `#before`. */
  #rates(): ReadonlyMap<string, DatabaseTraffic> {
    return new Map(
      [...this.#databases].map(([name, now]) => {
        const before = this.#before.get(name);
        const rates = now.map((sum, index) => (sum - (before?.[index] ?? 0)) / this.#seconds);
        return [name, namedCounters(rates, databaseCounters)];
      }),
    );
  }
}
