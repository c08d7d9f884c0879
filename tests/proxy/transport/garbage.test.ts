import { expect, test } from "bun:test";
import { ChunkGarbage } from "../../../proxy/transport/garbage.ts";

const MB = 2 ** 20;

/** A heap that promotes `survivors` bytes in each young collection. A full GC takes 100 ms. */
function heapOf(survivors: number) {
  const heap = { young: 0, all: 0, oldBytes: 0, nowMs: 0 };
  const garbage = new ChunkGarbage({
    collectYoung() {
      heap.young++;
      heap.oldBytes += survivors;
      return 100 * MB + heap.oldBytes;
    },
    collectAll() {
      heap.all++;
      heap.oldBytes = 0;
      heap.nowMs += 100;
      return 100 * MB;
    },
    releaseAll() {
      heap.all++;
    },
    now: () => heap.nowMs,
  });
  const transfer = async (megabytes: number, msEach: number) => {
    for (let sent = 0; sent < megabytes; sent++) {
      garbage.count(MB);
      heap.nowMs += msEach;
      await Promise.resolve();
    }
  };
  return { heap, garbage, transfer };
}

test("young garbage is collected once, after the handlers of many chunks have returned", async () => {
  const { heap, garbage } = heapOf(0);
  for (let count = 0; count < 20; count++) garbage.count(MB);
  expect(heap.young).toBe(0);
  await Promise.resolve();
  expect(heap.young).toBe(1);
});

test("only young garbage is collected while no chunk survives", async () => {
  const { heap, transfer } = heapOf(0);
  await transfer(800, 100);
  expect(heap).toMatchObject({ young: 100, all: 0 });
});

test("promoted chunks do not accumulate", async () => {
  const { heap, transfer } = heapOf(MB);
  await transfer(800, 100);
  expect(heap.oldBytes).toBeLessThanOrEqual(8 * MB);
});

test("discarded objects are collected even right after a full GC", async () => {
  const { heap, garbage } = heapOf(0);
  for (let count = 0; count < 6; count++) {
    garbage.countDiscarded(8 * MB);
    await Promise.resolve();
  }
  expect(heap.all).toBe(2);
});

test("memory that a load has released is reclaimed once", async () => {
  const { heap, garbage, transfer } = heapOf(0);
  for (let count = 0; count < 10_000; count++) garbage.count(1000);
  garbage.reclaim();
  expect(heap.all).toBe(0);
  await transfer(8, 1);
  garbage.reclaim();
  garbage.reclaim();
  expect(heap.all).toBe(1);
  garbage.countReleased(8 * MB);
  garbage.reclaim();
  expect(heap.all).toBe(2);
});

test.each([
  [MB / 16, 0.1],
  [8 * MB, 0.35],
])("if %d bytes survive each time, full GCs use under %d of the time", async (survivors, share) => {
  const { heap, transfer } = heapOf(survivors);
  await transfer(8000, 1);
  expect(heap.all).toBeGreaterThan(1);
  expect(heap.all * 100).toBeLessThan(share * heap.nowMs);
});
