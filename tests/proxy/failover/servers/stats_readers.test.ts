import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import { StatsReaders } from "../../../../proxy/failover/servers/stats_readers.ts";

test("statistics privileges are refreshed on expiry, and stay cached while no server responds", async () => {
  let now = 0;
  let requested = 0;
  let members: ReadonlySet<string> | undefined = new Set(["mon"]);
  const readers = new StatsReaders({
    targetNode: () => nodeId(0),
    query: async () => {
      requested++;
      if (members === undefined) throw new Error("no answer");
      return members;
    },
    clock: () => now,
  });
  await readers.refresh();
  expect([readers.includes("mon"), readers.includes("anna")]).toEqual([true, false]);
  members = undefined;
  now += 60_000;
  expect(readers.includes("mon")).toBe(true);
  await Promise.resolve();
  expect(requested).toBe(2);
  members = new Set(["anna"]);
  now += 60_000;
  readers.includes("anna");
  await new Promise((resolve) => setImmediate(resolve));
  expect([readers.includes("mon"), readers.includes("anna")]).toEqual([false, true]);
  expect(requested).toBe(3);
});
