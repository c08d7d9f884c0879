/** Errors that suggest DDL that bypassed pgpool. */
import { expect, test } from "bun:test";
import { RelationCache } from "../../../../proxy/catalog/lookups/relcache.ts";

test("standby errors invalidate a database at most every ten seconds", () => {
  let now = 0;
  const invalidatedAt: number[] = [];
  const onExternalDdl = () => void invalidatedAt.push(now);
  const cache = new RelationCache({ sizeMax: 10, expireMs: 0, clock: () => now, onExternalDdl });
  for (; now < 15_000; now += 1000) cache.suspectExternalDdl("db");
  expect(invalidatedAt).toEqual([0, 10_000]);
  expect(cache.catalogOf("db").generation).toBe(2);
});
