/** The catalog caches report DDL that bypassed pgpool, and an invalidation never causes another. */
import { expect, test } from "bun:test";
import type { DatabaseInfo } from "../../../proxy/cache/cache_lookups.ts";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { RelationCache } from "../../../proxy/cache/relcache.ts";
import { cacheParams } from "./cache_params.ts";

test("standby errors invalidate a database at most every ten seconds", () => {
  let now = 0;
  const invalidatedAt: number[] = [];
  const onExternalDdl = () => void invalidatedAt.push(now);
  const cache = new RelationCache({ sizeMax: 10, expireMs: 0, clock: () => now, onExternalDdl });
  for (; now < 15_000; now += 1000) cache.suspectExternalDdl("db");
  expect(invalidatedAt).toEqual([0, 10_000]);
  expect(cache.session("db").generation).toBe(2);
});

test("the query cache reports only an unannounced catalog change", () => {
  const changed: string[] = [];
  const onCatalogChanged = (name: string) => void changed.push(name);
  const cache = new QueryCache({ params: cacheParams, clock: () => 0, onCatalogChanged });
  const database = cache.versions.database("db");
  const refresh = (...opaqueTables: string[]) => {
    const info: DatabaseInfo = {
      overridesBuiltins: false,
      opaqueTables,
      inheritance: [],
      cascades: [],
      rowFunctions: [],
    };
    cache.coarseNow += 60_000;
    cache.updateCatalog(database, info, database.generation);
    return changed.splice(0);
  };
  expect([refresh(), refresh(), refresh("t")]).toEqual([[], [], ["db"]]);
  cache.onExternalDdl("db");
  expect(database.catalog).toBeUndefined();
  expect(refresh("u")).toEqual([]);
});
