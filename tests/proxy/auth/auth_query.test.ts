import { expect, test } from "bun:test";
import { ResultCache } from "../../../proxy/auth/auth_query.ts";

const spec = { user: "pgpool", database: "postgres", sql: "SELECT" };

test.each([
  ["one user", "alice"],
  ["all users", undefined],
])("a lookup in flight is not cached after invalidation of %s", async (_, user) => {
  const cache = new ResultCache<string>(
    () => 0,
    () => 60_000,
  );
  const load = (result: string) =>
    cache.getOrLoad("alice", spec, async () => ({ result, isCacheable: true }));
  const inFlight = load("old");
  cache.invalidate(user);
  await inFlight;
  expect(await load("new")).toBe("new");
  expect(await load("newer")).toBe("new");
});
