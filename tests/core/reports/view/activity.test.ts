/** The history behind the dashboard's plots. */
import { expect, test } from "bun:test";
import { type ActivityCounters, ActivityHistory } from "../../../../core/reports/view/activity.ts";

/** Each query takes 10 to 20 ms, of which 1 ms is in pgpool. */
const after = (queries: number): ActivityCounters => ({
  queries,
  transactions: queries / 2,
  serverErrors: queries / 5,
  loginFailures: queries / 10,
  poolTimeouts: queries / 20,
  nodeStatements: [0, queries],
  requests: { bounds: [0.01, 0.02], counts: [0, queries, 0], sum: queries * 0.015 },
  overhead: { bounds: [0.01], counts: [queries, 0], sum: queries * 0.001 },
  clients: { connected: 5, active: 2, waiting: 1 },
});

test("a sample has the rates and latencies of all workers", () => {
  const history = new ActivityHistory();
  history.record([after(100), after(0)], 0);
  history.record([after(140), after(60)], 2000);
  expect(history.samples).toEqual([
    {
      at: 2000,
      queries_per_second: 50,
      transactions_per_second: 25,
      node_statements_per_second: [0, 50],
      server_errors_per_second: 10,
      login_failures_per_second: 5,
      pool_timeouts_per_second: 2.5,
      median_ms: 15,
      p95_ms: 19.5,
      overhead_ms: 1,
      connected: 10,
      active: 4,
      waiting: 2,
    },
  ]);
});

test("five minutes are kept, and an idle period has no latency", () => {
  const history = new ActivityHistory();
  for (let at = 0; at <= 1_000_000; at += 2000) history.record([after(8)], at);
  expect(history.samples).toHaveLength(151);
  expect(history.samples[0]).toMatchObject({ at: 700_000, p95_ms: null, overhead_ms: null });
});

test("a replaced worker causes no negative rate", () => {
  const history = new ActivityHistory();
  for (const [index, queries] of [100, 120, 0, 40].entries()) {
    history.record([after(queries)], index * 2000);
  }
  expect(history.samples.map((sample) => sample.queries_per_second)).toEqual([10, 20]);
});

test("samples stay in order when the clock is set back", () => {
  const history = new ActivityHistory();
  for (const at of [0, 2000, 4000, 6000, 3000, 5000]) history.record([after(0)], at);
  expect(history.samples.map(({ at }) => at)).toEqual([2000, 5000]);
});
