/** The rows of SHOW STATS, STATS_TOTALS, STATS_AVERAGES and TOTALS. Times are microseconds. */

import { type DatabaseTraffic, databaseCounters, sumCounts } from "../view/counters.ts";
import type { AdminView } from "../view/view.ts";
import { hasPgbouncerColumns, type Row } from "./columns.ts";

const microseconds = (ms: number): number => Math.round(ms * 1000);
const mean = (ms: number, count: number): number => (count === 0 ? 0 : microseconds(ms / count));

/** pgpool does not count these, and exporters fail on NULL. */
const UNCOUNTED = { client_parse_count: 0, server_parse_count: 0, bind_count: 0 };

const totalsOf = (traffic: DatabaseTraffic) => ({
  server_assignment_count: Math.round(traffic.assignments),
  xact_count: Math.round(traffic.transactions),
  query_count: Math.round(traffic.queries),
  bytes_received: Math.round(traffic.received),
  bytes_sent: Math.round(traffic.sent),
  xact_time: microseconds(traffic.transactionMs),
  query_time: microseconds(traffic.queryMs),
  wait_time: microseconds(traffic.waitMs),
  ...UNCOUNTED,
});
type Stats = ReturnType<typeof totalsOf>;

const averagesOf = ({ config }: AdminView, perSecond: DatabaseTraffic): Stats => ({
  ...totalsOf(perSecond),
  xact_time: mean(perSecond.transactionMs, perSecond.transactions),
  query_time: mean(perSecond.queryMs, perSecond.queries),
  // PgBouncer 1.18 reports the wait time per second, and 1.25 per assignment.
  ...(hasPgbouncerColumns(config) && { wait_time: mean(perSecond.waitMs, perSecond.assignments) }),
});

const prefixed = (prefix: string, row: Row): Row =>
  Object.fromEntries(Object.entries(row).map(([name, value]) => [`${prefix}_${name}`, value]));

function byDatabase(view: AdminView, rowOf: (total: Stats, average: Stats) => Row): readonly Row[] {
  const { databases, perSecond } = view.totals();
  return [...databases]
    .sort(([a], [b]) => (a < b ? -1 : 1))
    .map(([database, traffic]) => ({
      database,
      ...rowOf(totalsOf(traffic), averagesOf(view, perSecond.get(database) ?? sumOf([]))),
    }));
}

export const stats = (view: AdminView): readonly Row[] =>
  byDatabase(view, (total, average) => ({
    ...prefixed("total", total),
    ...prefixed("avg", average),
    total_received: total.bytes_received,
    total_sent: total.bytes_sent,
    total_requests: total.query_count,
    avg_recv: average.bytes_received,
    avg_sent: average.bytes_sent,
    avg_req: average.query_count,
    avg_query: average.query_time,
  }));

export const statsTotals = (view: AdminView): readonly Row[] => byDatabase(view, (total) => total);

export const statsAverages = (view: AdminView): readonly Row[] =>
  byDatabase(view, (_, average) => ({ ...average, ...prefixed("avg", UNCOUNTED) }));

export function totals(view: AdminView): readonly Row[] {
  const { databases, perSecond } = view.totals();
  const isPgbouncer = hasPgbouncerColumns(view.config);
  const valuesOf = (all: Stats): Row => ({
    ...(isPgbouncer && { server_assignment_count: all.server_assignment_count }),
    xact_count: all.xact_count,
    query_count: all.query_count,
    client_bytes: all.bytes_received,
    server_bytes: all.bytes_sent,
    xact_time: all.xact_time,
    query_time: all.query_time,
    wait_time: all.wait_time,
    ...(isPgbouncer && prefixed("ps", UNCOUNTED)),
  });
  return Object.entries({
    ...prefixed("total", valuesOf(totalsOf(sumOf([...databases.values()])))),
    ...prefixed("avg", valuesOf(averagesOf(view, sumOf([...perSecond.values()])))),
  }).map(([name, value]) => ({ name, value }));
}

const sumOf = (all: readonly DatabaseTraffic[]): DatabaseTraffic =>
  sumCounts(databaseCounters, all);
