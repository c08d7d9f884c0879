import { expect, test } from "bun:test";
import { QueryCache } from "../../../proxy/cache/query_cache.ts";
import { CachedResult } from "../../../proxy/cache/result_store.ts";
import { parser } from "../../golden/fixture.ts";
import { cacheParams } from "./cache_params.ts";

test("a request is evicted soon after its result was removed", () => {
  const cache = new QueryCache({ params: cacheParams, clock: () => 0 });
  const space = cache.space(cache.versions.database("db"), "settings");
  const info = parser.analysis("SELECT 1");
  const keep = (sql: string) => {
    const [bytes, expiresAt] = [new Uint8Array(9), Number.POSITIVE_INFINITY];
    const result = new CachedResult({ space, key: sql, bytes, expiresAt, dependencies: [] });
    cache.store.add(result);
    const request = Buffer.from(sql);
    cache.requests.add({
      bytes: request,
      sql,
      analysis: info,
      name: undefined,
      identity: "",
      result,
    });
    return { request, result };
  };
  const [removed, kept] = [keep("SELECT 1"), keep("SELECT 2")];
  cache.store.remove(removed.result);
  cache.tick();
  expect(cache.requests.find(removed.request)).toBeUndefined();
  expect(cache.requests.find(kept.request)?.result).toBe(kept.result);
});
