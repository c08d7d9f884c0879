/** Throughput, latency, errors and client counts of the last minutes, for the dashboard's plots. */
import type { Histogram } from "./view.ts";

export const SAMPLE_INTERVAL_MS = 2000;
const HISTORY_MS = 5 * 60_000;
/** Rates and latencies cover this many intervals, since a p95 of few requests is noise. */
const WINDOW = 5;

type ClientCounts = {
  readonly connected: number;
  readonly active: number;
  readonly waiting: number;
};

/** The counters of one process. All but the last two are cumulative. */
export type ActivityCounters = {
  readonly queries: number;
  readonly transactions: number;
  readonly serverErrors: number;
  readonly loginFailures: number;
  readonly poolTimeouts: number;
  /** By node id. */
  readonly nodeStatements: readonly number[];
  readonly requests: Histogram;
  readonly overhead: Histogram;
  readonly clients: ClientCounts;
  /** The time since a statement last became slow. Undefined if none is slow. */
  readonly newestSlowMs?: number | undefined;
};

/** As in the HTTP API. Latencies are null if there was no request. */
export type ActivitySample = ClientCounts & {
  readonly at: number;
  readonly queries_per_second: number;
  readonly transactions_per_second: number;
  readonly node_statements_per_second: readonly number[];
  readonly server_errors_per_second: number;
  readonly login_failures_per_second: number;
  readonly pool_timeouts_per_second: number;
  readonly median_ms: number | null;
  readonly p95_ms: number | null;
  readonly overhead_ms: number | null;
};

type Snapshot = { readonly at: number; readonly processes: readonly ActivityCounters[] };
type Selector = (counters: ActivityCounters) => number | undefined;

export class ActivityHistory {
  #window: readonly Snapshot[] = [];
  #samples: readonly ActivitySample[] = [];

  /** Oldest first. */
  get samples(): readonly ActivitySample[] {
    return this.#samples;
  }

  record(processes: readonly ActivityCounters[], at: number): void {
    const now = { at, processes };
    const last = this.#window.at(-1);
    if (last !== undefined && !isContinuous(last, now)) this.#window = [];
    const [before] = this.#window;
    this.#window = [...this.#window, now].slice(-WINDOW);
    const kept = this.#samples.filter((sample) => sample.at < at && sample.at >= at - HISTORY_MS);
    this.#samples = before === undefined ? kept : [...kept, sampleOf(before, now)];
  }
}

const MONOTONIC = ["queries", "serverErrors", "loginFailures", "poolTimeouts"] as const;

/** False after a worker was replaced, which resets its counters, or the clock was set back. */
const isContinuous = (before: Snapshot, now: Snapshot): boolean =>
  now.at > before.at &&
  before.processes.every((counters, index) =>
    MONOTONIC.every((key) => (now.processes[index]?.[key] ?? -1) >= counters[key]),
  );

function sampleOf(before: Snapshot, now: Snapshot): ActivitySample {
  const increase = (select: Selector) => total(now, select) - total(before, select);
  const rate = (select: Selector) => round((increase(select) * 1000) / (now.at - before.at));
  const [first] = now.processes;
  const buckets = (name: "requests" | "overhead") =>
    [...(first?.[name].bounds ?? []), Infinity].map((bound, index) => ({
      bound,
      count: increase((counters) => counters[name].counts[index]),
    }));
  const requests = buckets("requests");
  const measured = countOf(buckets("overhead"));
  return {
    at: now.at,
    queries_per_second: rate(({ queries }) => queries),
    transactions_per_second: rate(({ transactions }) => transactions),
    node_statements_per_second: (first?.nodeStatements ?? []).map((_, node) =>
      rate(({ nodeStatements }) => nodeStatements[node]),
    ),
    server_errors_per_second: rate(({ serverErrors }) => serverErrors),
    login_failures_per_second: rate(({ loginFailures }) => loginFailures),
    pool_timeouts_per_second: rate(({ poolTimeouts }) => poolTimeouts),
    median_ms: quantileMs(requests, 0.5),
    p95_ms: quantileMs(requests, 0.95),
    overhead_ms:
      measured > 0 ? round((increase(({ overhead }) => overhead.sum) * 1000) / measured) : null,
    connected: total(now, ({ clients }) => clients.connected),
    active: total(now, ({ clients }) => clients.active),
    waiting: total(now, ({ clients }) => clients.waiting),
  };
}

type Bucket = { readonly bound: number; readonly count: number };

/** Estimates a quantile as Prometheus does, by linear interpolation within a bucket. */
function quantileMs(buckets: readonly Bucket[], quantile: number): number | null {
  let rank = countOf(buckets) * quantile;
  let low = 0;
  for (const { bound, count } of buckets) {
    const high = Number.isFinite(bound) ? bound : low;
    if (count > 0 && count >= rank) return round((low + ((high - low) * rank) / count) * 1000);
    rank -= count;
    low = high;
  }
  return null;
}

const countOf = (buckets: readonly Bucket[]): number =>
  buckets.reduce((sum, { count }) => sum + count, 0);

const total = ({ processes }: Snapshot, select: Selector): number =>
  processes.reduce((sum, counters) => sum + (select(counters) ?? 0), 0);

/** Keeps the JSON short. */
const round = (value: number): number => Number(value.toPrecision(4));
