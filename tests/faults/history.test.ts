import { describe, expect, test } from "bun:test";
import {
  checkHistory,
  type History,
  MAX_LAG_BYTES,
  type Write,
  writeInterruption,
} from "./history.ts";

const write = (
  id: number,
  server: string,
  timeline: number,
  sentAt: number,
  ackedAt: number,
): Write => ({ id, server, timeline, sentAt, ackedAt, isDirect: false, lsn: 100 });
const failover = [write(1, "a", 1, 0, 10), write(2, "b", 2, 20, 30)];

const timelineEnds = new Map([
  [1, 100],
  [2, 200],
  [3, Infinity],
]);

const violations = (writes: Write[], ids: number[], more: Partial<History> = {}, otherIds = ids) =>
  checkHistory(
    {
      writes,
      reads: [],
      primaries: [],
      observedIds: new Set(),
      lossyTimelines: new Set(),
      ...more,
    },
    {
      rows: new Map([
        ["a", otherIds],
        ["b", ids],
      ]),
      timelineEnds,
    },
  ).map(({ kind }) => kind);

const read = (id: number, isFound: boolean, endedAt = 40) => ({
  reads: [{ id, client: "reader", server: "a", isOnStandby: true, isFound, endedAt }],
});

test("an unacknowledged write may be stored, but only once", () => {
  expect(violations(failover, [1, 2, 3])).toEqual([]);
  expect(violations(failover, [3, 1, 2, 3])).toEqual(["duplicated write"]);
});

test("an acknowledged write must be stored", () => {
  expect(violations(failover, [2])).toEqual(["lost write"]);
});

test("a row that a client has read must be stored, even if it was not acknowledged", () => {
  const observed = { observedIds: new Set([2, 3]) };
  expect(violations(failover, [1, 2, 3], observed)).toEqual([]);
  expect(violations(failover, [1, 2], observed)).toEqual(["lost read"]);
});

test("a read must find an acknowledged write", () => {
  expect(violations(failover, [1, 2], read(2, true))).toEqual([]);
  expect(violations(failover, [1, 2], read(2, false))).toEqual(["stale read"]);
});

test("all servers must have the same rows, acknowledged or not", () => {
  expect(violations(failover, [1, 2, 3], {}, [1, 2])).toEqual(["different rows"]);
  expect(violations(failover, [1, 2], {}, [1, 2, 3])).toEqual(["different rows"]);
});

describe("an asynchronous failover", () => {
  const lossy = { lossyTimelines: new Set([1]) };
  const writes = [write(0, "a", 1, 0, 1), write(1, "a", 1, 5, 10), write(2, "b", 2, 20, 30)];

  test("may lose only the last writes of the failed primary", () => {
    expect(violations(writes, [0, 2], lossy)).toEqual([]);
    expect(violations(writes, [2], lossy)).toEqual([]);
    expect(violations(writes, [1, 2], lossy)).toEqual(["lost write"]);
    expect(violations(writes, [0, 1], lossy)).toEqual(["lost write"]);
  });

  test("may not lose more than the lag limit", () => {
    const lagging = (bytes: number) => writes.map((each) => ({ ...each, lsn: 100 + bytes }));
    expect(violations(lagging(MAX_LAG_BYTES), [2], lossy)).toEqual([]);
    expect(violations(lagging(MAX_LAG_BYTES + 1), [2], lossy)).toEqual(["lost write"]);
  });

  test("permits a stale read only of a lost write, and only after the failure", () => {
    expect(violations(writes, [2], { ...lossy, ...read(0, false) })).toEqual([]);
    expect(violations(writes, [2], { ...lossy, ...read(0, false, 3) })).toEqual(["stale read"]);
    expect(violations(writes, [0, 2], { ...lossy, ...read(0, false) })).toEqual(["stale read"]);
  });
});

test.each([
  ["the old primary", "a", 1, []],
  ["on the primary's timeline", "c", 2, ["two primaries"]],
  ["on a timeline of its own", "c", 4, ["two primaries"]],
])("a writable server without commits: %s", (_, server, timeline, expected) => {
  const primaries = [...failover, { server, timeline }];
  expect<readonly string[]>(violations(failover, [1, 2], { primaries })).toEqual(expected);
});

test.each([
  ["a delayed acknowledgment of the old primary", write(3, "a", 1, 15, 50), false],
  ["a new promotion of the old primary", write(3, "a", 3, 40, 50), false],
  ["a new write on the old primary", write(3, "a", 1, 40, 50), true],
  ["a second promotion to the same timeline", write(3, "c", 2, 15, 50), true],
])("two primaries: %s", (_, third, conflicts) => {
  expect(violations([...failover, third], [1, 2, 3])).toEqual(conflicts ? ["two primaries"] : []);
});

test("the write interruption ignores direct writes and includes an unfinished outage", () => {
  const writes = [...failover, { ...write(3, "b", 2, 60, 70), isDirect: true }];
  expect(writeInterruption(writes, 0, 35)).toBe(20);
  expect(writeInterruption(writes, 0, 100)).toBe(70);
});
