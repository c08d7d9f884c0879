/**
 * Low-overhead latency and traffic statistics. Bytes and requests are counted per database, but
 * only about 500 requests per second are timed, each weighted by those skipped before it.
 */

import type { PoolIsolation } from "../../core/reports/isolation/counts.ts";
import { noWaits, poolKey } from "../../core/reports/view/pool_usage.ts";
import type {
  DatabaseTraffic,
  Histogram,
  PoolId,
  PoolWaits,
  TimesView,
} from "../../core/reports/view/view.ts";
import { FRONTEND } from "../../core/wire/codes.ts";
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

class Distribution implements Histogram {
  readonly bounds = BOUNDS;
  /** Counts per bucket. The last is the overflow bucket. */
  readonly counts = new Float64Array(BOUNDS.length + 1);
  sum = 0;

  add(seconds: number, weight = 1): void {
    let at = 0;
    while (at < BOUNDS.length && seconds > (BOUNDS[at] as number)) at++;
    this.counts[at] = (this.counts[at] as number) + weight;
    this.sum += seconds * weight;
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

/** Per-engine statistics. Times are monotonic milliseconds. */
export class Meters implements TimesView {
  readonly now: () => number;
  readonly requests = new Distribution();
  readonly overhead = new Distribution();
  readonly waits = new Distribution();
  readonly poolWaits = new Map<string, { -readonly [K in keyof PoolWaits]: PoolWaits[K] }>();
  readonly statements = new StatementStats();
  readonly holders = new HolderStats();
  readonly #isolation = new Map<string, IsolationCounters>();
  readonly #maskedQueries = new MaskedQueries();
  readonly #databases = new Map<string, Float64Array>();
  perSecond: ReadonlyMap<string, DatabaseTraffic> = new Map();
  #seconds = 0;
  #before: ReadonlyMap<string, Float64Array> = new Map();
  readonly #sample = new RequestSample();

  constructor(steadyClock: () => number) {
    this.now = steadyClock;
  }

  get databases(): ReadonlyMap<string, DatabaseTraffic> {
    return new Map(
      [...this.#databases].map(([name, counters]) => [name, namedCounters(counters, TRAFFIC)]),
    );
  }

  get isolation(): readonly PoolIsolation[] {
    return [...this.#isolation.values()].map((pool) => pool.view());
  }

  /** A number that grows with each query and each byte. */
  get activity(): number {
    let total = 0;
    for (const counters of this.#databases.values()) for (const sum of counters) total += sum;
    return total;
  }

  /** A database's counters, indexed by `TRAFFIC`. */
  of(database: string): Float64Array {
    let traffic = this.#databases.get(database);
    if (traffic === undefined) {
      traffic = newCounters(TRAFFIC);
      this.#databases.set(database, traffic);
    }
    return traffic;
  }

  /** Counts waits for the pool and its database. The caller adds them to the histogram. */
  waitCounterOf(id: PoolId): WaitCounter {
    const key = poolKey(id);
    return (ms, failure) => {
      const totals = this.#poolWaitsOf(id, key);
      totals.waits++;
      totals.waitSeconds += ms / 1000;
      if (failure !== undefined) totals[failure]++;
      add(this.of(id.database), TRAFFIC.waitMs, ms);
    };
  }

  countEviction(id: PoolId): void {
    this.#poolWaitsOf(id, poolKey(id)).evictions++;
  }

  /** Created on first use, so that failed logins add no entries. */
  #poolWaitsOf(id: PoolId, key: string) {
    let totals = this.poolWaits.get(key);
    if (totals === undefined) {
      totals = { ...id, ...noWaits };
      this.poolWaits.set(key, totals);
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
    const size = Math.max(this.#databases.size, this.poolWaits.size, this.#isolation.size);
    if (size <= UNUSED_MAX) return;
    const users = new Map<string, Set<string>>();
    for (const { database, user } of inUse)
      users.set(database, (users.get(database) ?? new Set<string>()).add(user));
    const hasClients = ({ database, user }: PoolId) => users.get(database)?.has(user) === true;
    evictOldest(this.poolWaits, (_, id) => hasClients(id));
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
    if (isFirst) this.perSecond = this.#rates();
    if (this.#seconds < 60) return;
    if (!isFirst) this.perSecond = this.#rates();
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
        return [name, namedCounters(rates, TRAFFIC)];
      }),
    );
  }
}

/** The size of a message without a body. */
const HEADER_SIZE = 5;

/** Terminate does not count as a request. */
const isTerminate = (chunk: Uint8Array): boolean =>
  chunk.length === HEADER_SIZE && chunk[0] === FRONTEND.Terminate;

const endsAt = (chunk: Uint8Array, end: number, type: number): boolean =>
  end >= HEADER_SIZE && chunk[end - 1] === 4 && chunk[end - HEADER_SIZE] === type;

/** Whether the chunk ends with a Flush that follows neither a Sync nor a Query. */
const lacksSync = (chunk: Uint8Array): boolean =>
  endsAt(chunk, chunk.length, FRONTEND.Flush) &&
  !endsAt(chunk, chunk.length - HEADER_SIZE, FRONTEND.Sync) &&
  chunk[0] !== FRONTEND.Query;

type MeteredSession<Link> = {
  readonly busy: boolean;
  readonly inTransaction: boolean;
  readonly stream: { readonly hasPartialMessage: boolean };
  fromClient(chunk: Uint8Array): void;
  fromNode(link: Link, chunk: Uint8Array): void;
};

/** Forwards messages to a session and measures their latency. */
export class Meter<Link = unknown> {
  readonly #session: MeteredSession<Link>;
  readonly #all: Meters;
  readonly #traffic: Float64Array;
  /** The current request's sample weight; 0 if not sampled. */
  #weight = 0;
  #since = 0;
  #overheadMs = 0;
  /** The current transaction's sample weight. */
  #transactionWeight = 0;
  #transactionSince = 0;
  /** Whether a response was pending after the last message. */
  #wasBusy = false;
  /** Whether the last message was a Flush. Its implicit transaction lasts until a Sync. */
  #awaitsSync = false;

  constructor(session: MeteredSession<Link>, all: Meters, database: string) {
    this.#session = session;
    this.#all = all;
    this.#traffic = all.of(database);
  }

  /** The counters of the session's database. */
  get traffic(): Float64Array {
    return this.#traffic;
  }

  recordAssignment(): void {
    add(this.#traffic, TRAFFIC.assignments, 1);
  }

  recordQuery(): void {
    add(this.#traffic, TRAFFIC.queries, 1);
  }

  fromClient(chunk: Uint8Array): void {
    const session = this.#session;
    add(this.#traffic, TRAFFIC.received, chunk.length);
    const followsFlush = this.#awaitsSync;
    this.#awaitsSync = lacksSync(chunk);
    if ((this.#wasBusy && session.busy) || isTerminate(chunk)) {
      session.fromClient(chunk);
      this.#wasBusy = session.busy;
      return;
    }
    const weight = this.#all.nextWeight();
    this.#weight = weight;
    if (weight > 0) this.#begin(weight, followsFlush);
    session.fromClient(chunk);
    if (weight > 0) this.#overheadMs = this.#all.now() - this.#since;
    this.#wasBusy = session.busy;
    if (!this.#wasBusy && !session.stream.hasPartialMessage) this.#end();
  }

  #begin(weight: number, followsFlush: boolean): void {
    this.#since = this.#all.now();
    if (followsFlush || this.#session.inTransaction) return;
    this.#transactionWeight = weight;
    this.#transactionSince = this.#since;
  }

  fromNode(link: Link, chunk: Uint8Array): void {
    const session = this.#session;
    add(this.#traffic, TRAFFIC.sent, chunk.length);
    const startedAt = this.#weight > 0 ? this.#all.now() : 0;
    session.fromNode(link, chunk);
    if (startedAt > 0) this.#overheadMs += this.#all.now() - startedAt;
    if (!this.#wasBusy || session.busy) return;
    this.#wasBusy = false;
    this.#end();
  }

  /** Called when no responses are pending. */
  #end(): void {
    const traffic = this.#traffic;
    const weight = this.#weight;
    const isOver = !this.#awaitsSync && !this.#session.inTransaction;
    if (isOver) add(traffic, TRAFFIC.transactions, 1);
    const isTimed = isOver && this.#transactionWeight > 0;
    if (weight === 0 && !isTimed) return;
    const now = this.#all.now();
    if (weight > 0) {
      const elapsedMs = now - this.#since;
      add(traffic, TRAFFIC.queryMs, elapsedMs * weight);
      this.#all.requests.add(elapsedMs / 1000, weight);
      this.#all.overhead.add(this.#overheadMs / 1000, weight);
      this.#weight = 0;
    }
    if (isTimed) {
      add(traffic, TRAFFIC.transactionMs, (now - this.#transactionSince) * this.#transactionWeight);
      this.#transactionWeight = 0;
    }
  }
}
