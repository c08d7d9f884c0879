import { expect, test } from "bun:test";
import { join } from "node:path";

/** Counting allocates some 200 objects itself, which are divided by 20,000 requests. */
const OF_COUNTING = 0.05;

test("a request that the session has seen before allocates no object", async () => {
  // The optimizing compiler removes some allocations, but only late and not in every caller.
  const env = { ...process.env, BUN_JSC_useGC: "0", BUN_JSC_useDFGJIT: "0" };
  const script = join(import.meta.dirname, "allocated_objects.ts");
  const counts = Object.entries(await Bun.$`${process.execPath} ${script}`.env(env).json());
  expect(counts).toHaveLength(31);
  expect(counts.filter(([, objects]) => !(Number(objects) < OF_COUNTING))).toEqual([]);
}, 120_000);
