import { expect, test } from "bun:test";
import { PlanChecksumCache } from "../../../proxy/catalog/plan_checksum_cache.ts";

const checksum = (size: number, value = "a") => ({ value, size, hasObjects: true });

/** The times of the reads in a minute with a check every 100 ms. */
function readTimes(size: number, isAfterDdl: (now: number) => boolean): number[] {
  const cache = new PlanChecksumCache();
  const times = Array.from({ length: 600 }, (_, index) => index * 100);
  return times.filter((now) => {
    const reads = cache.begin(now, isAfterDdl(now));
    if (reads) cache.install(checksum(size), now);
    return reads;
  });
}

test("every check reads the checksum of a small schema", () => {
  expect(readTimes(2000, () => false)).toHaveLength(600);
});

test("a large schema is read every five seconds, and at once after DDL", () => {
  const times = readTimes(125_000, (now) => now === 6000);
  expect(times.slice(0, 4)).toEqual([0, 5000, 6000, 11_000]);
});

test("continuous DDL does not cause continuous reads of a large schema", () => {
  expect(readTimes(125_000, () => true).length).toBeLessThan(30);
});

test("only a newer read with another value outdates plans", () => {
  const cache = new PlanChecksumCache();
  expect(cache.install(checksum(1), 10)).toBe(false);
  expect(cache.install(undefined, 20)).toBe(false);
  expect(cache.install(checksum(1, "b"), 5)).toBe(false);
  expect(cache.install(checksum(2), 30)).toBe(false);
  expect(cache.install(checksum(2, "b"), 40)).toBe(true);
});
