/**
 * Concurrent readers and writers through pgpool with the query cache, checked against a history.
 *
 *   FC_SEED=7 SECONDS=60 bun test tests/cluster/query_cache/query_cache_consistency.test.ts
 */

import { describe, expect, test } from "bun:test";
import { keys, objects, runLoad, seed } from "../harness/counter_load.ts";
import { type ConfigValue, eventually, Pgpool, Postgres, Scope } from "../harness/harness.ts";
import { hitsOf } from "./query_cache_fixture.ts";
import { History } from "./query_cache_history.ts";

async function start(
  scope: Scope,
  backends: readonly Postgres[],
  config: Readonly<Record<string, ConfigValue>>,
): Promise<Pgpool> {
  const pgpool = await Pgpool.create(scope, {
    backends,
    config: { num_init_children: 20, memory_cache_enabled: true, ...config },
  });
  await pgpool.untilServing();
  return pgpool;
}

describe(`with the query cache (seed ${seed})`, () => {
  test("reads are monotonic and never stale", async () => {
    await using scope = new Scope();
    const server = await Postgres.create(scope);
    for (const sql of objects) await server.sql(sql);
    const pgpool = await start(scope, [server], {});
    const { watched } = await runLoad(pgpool, {
      writers: 3,
      readers: Array(5).fill("reader"),
      isEnough: async ({ watched }) => watched.writes > 20 && (await hitsOf(pgpool)) > 100,
    });
    expect(watched.staleReads()).toEqual([]);
    expect(watched.undone()).toEqual([]);
  }, 300_000);

  test("a lagging standby's result is not cached past a commit", async () => {
    await using scope = new Scope();
    const primary = await Postgres.create(scope);
    for (const sql of objects) await primary.sql(sql);
    const standby = await primary.createStandby({ recovery_min_apply_delay: "150ms" });
    await eventually(
      () => standby.value("SELECT count(*) FROM c"),
      (count) => count === String(keys),
      { what: "the table on the standby" },
    );
    const pgpool = await start(scope, [primary, standby], {
      backend_weight0: 0,
      backend_weight1: 1,
      app_name_redirect_preference_list: "reader:primary,elsewhere:standby",
    });
    // Only readers whose own answers are the primary's can tell what must not have been kept.
    const readers = ["reader", "elsewhere", "reader", "elsewhere", "elsewhere"];
    const { watched } = await runLoad(pgpool, {
      writers: 2,
      readers,
      isEnough: async ({ others }) => others.reads > 100 && (await hitsOf(pgpool)) > 20,
    });
    expect(watched.staleReads()).toEqual([]);
    expect(watched.undone()).toEqual([]);
  }, 300_000);
});

test("the history checker detects anomalies", () => {
  const history = new History();
  history.acknowledge(1, 5, 10);
  history.read({ session: "a", key: 1, value: 4, sentAt: 9 });
  history.read({ session: "a", key: 1, value: 4, sentAt: 11 });
  history.read({ session: "a", key: 1, value: 3, sentAt: 8 });
  expect(history.staleReads()).toHaveLength(1);
  expect(history.undone()).toHaveLength(1);
});
