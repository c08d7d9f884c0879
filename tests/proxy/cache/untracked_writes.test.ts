import { expect, test } from "bun:test";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { UntrackedWrites } from "../../../proxy/cache/untracked_writes.ts";
import { Fixture } from "../../golden/fixture.ts";
import { cacheParams } from "./cache_params.ts";

const primaryOnly = new Fixture({ nodes: 1 }).router.cluster;
const withStandby = new Fixture({ nodes: 2 }).router.cluster;

function setUp(memory_cache_enabled: boolean, clock = () => 0) {
  const params = { ...cacheParams, memory_cache_enabled, read_consistency: "global" as const };
  const cache = new QueryCache({ params, clock });
  return { cache, writes: new UntrackedWrites(cache) };
}

test("a standby or the query cache requires tracking", () => {
  expect(setUp(false).writes.tryBegin(withStandby)).toBe(false);
  expect(setUp(true).writes.tryBegin(primaryOnly)).toBe(false);
});

test("untracked writes count as a pending commit until a standby is attached", () => {
  const { cache, writes } = setUp(false);
  expect(writes.tryBegin(primaryOnly)).toBe(true);
  expect([writes.tryEnd(primaryOnly), cache.versions.isIdle]).toEqual([false, false]);
  expect([writes.tryEnd(withStandby), cache.versions.isIdle]).toEqual([true, true]);
  expect(writes.tryEnd(withStandby)).toBe(false);
});

test("a recent orphan stays pending until its backend exits", () => {
  let now = 0;
  const { cache, writes } = setUp(false, () => now);
  writes.tryBegin(primaryOnly);
  writes.addOrphan(11);
  now = 3_600_000;
  writes.addOrphan(12);
  writes.tryEnd(withStandby);
  expect([cache.orphans(), cache.versions.isIdle]).toEqual([[12], false]);
  cache.onOrphansExited([12]);
  expect(cache.versions.isIdle).toBe(true);
});
