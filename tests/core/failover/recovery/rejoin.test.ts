import { expect, test } from "bun:test";
import {
  type Conditions,
  completePlan,
  forkOf,
  newestPrimary,
  parseHistory,
  planRejoin,
  type Source,
  segmentName,
  segmentStart,
  type Target,
} from "../../../../core/failover/recovery/rejoin.ts";

const first = parseHistory(1, "");
const second = parseHistory(2, "1\t0/500\tno recovery target specified\n");
const third = parseHistory(3, "1\t0/500\treason\n\n# comment\n2\t0/900\treason\n");
const source: Source = {
  name: "a:5432",
  systemIdentifier: "7",
  history: second,
  isConfirmed: false,
};
const old: Target = {
  systemIdentifier: "7",
  history: first,
  isStandby: false,
  checkpoint: 0x100n,
  minRecoveryPoint: 0n,
};
const noWal = { lastRecord: undefined, commits: 0 };

test("the fork is the last position in both histories", () => {
  expect(forkOf(third, third)).toBeUndefined();
  expect(forkOf(first, third)).toEqual({ timeline: 1, lsn: 0x500n });
  expect(forkOf(third, second)).toEqual({ timeline: 2, lsn: 0x900n });
  expect(forkOf(second, parseHistory(2, "1 0/400"))).toEqual({ timeline: 1, lsn: 0x400n });
  expect(forkOf(second, parseHistory(3, "1 0/500"))).toEqual({ timeline: 1, lsn: 0x500n });
});

test("the start position is derived from a segment name", () => {
  expect(segmentStart("00000002000000030000000A", 0x100_0000n)).toBe(0x3_0a00_0000n);
});

test("a server without WAL after the fork follows", () => {
  expect(planRejoin(old, source, noWal)).toEqual({ method: "follow" });
  expect(planRejoin({ ...old, history: second, isStandby: true }, source, noWal)).toEqual({
    method: "follow",
  });
});

test("a primary whose WAL ends before the fork was restored, and needs a full copy", () => {
  const short = { ...noWal, end: 0x4f8n };
  expect(planRejoin(old, source, short)).toEqual({ method: "copy", isRestored: true });
  expect(planRejoin(old, source, { ...noWal, end: 0x500n })).toEqual({ method: "follow" });
  expect(planRejoin({ ...old, isStandby: true }, source, short)).toEqual({ method: "follow" });
});

test("only commits count as diverged data", () => {
  expect(planRejoin(old, source, { lastRecord: 0x600n, commits: 0 })).toEqual({ method: "rewind" });
  expect(planRejoin(old, source, { lastRecord: 0x600n, commits: 2 }).loss).toContain(
    "2 committed transactions after 0/500",
  );
});

test("WAL that cannot be read may contain commits", () => {
  const later = { ...old, checkpoint: 0x800n };
  expect(planRejoin(later, source, noWal).loss).toContain("may have");
  expect(planRejoin(later, source, { lastRecord: 0x600n, commits: 0 }).loss).toContain("may have");
  expect(planRejoin({ ...old, minRecoveryPoint: 0x501n }, source, noWal).loss).toContain(
    "may have",
  );
});

test("the current primary and another cluster are refused", () => {
  expect(() => planRejoin({ ...old, history: second }, source, noWal)).toThrow("current primary");
  expect(() => planRejoin({ ...old, systemIdentifier: "8" }, source, noWal)).toThrow(
    "another cluster",
  );
});

test("a newer timeline is overwritten only if pgpool confirms the primary", () => {
  const newer = { ...old, history: third };
  expect(() => planRejoin(newer, source, noWal)).toThrow("may be newer");
  expect(planRejoin(newer, { ...source, isConfirmed: true }, noWal)).toEqual({
    method: "copy",
    loss: expect.any(String),
  });
});

test("the newest of several primaries is chosen, and a tie is refused", () => {
  const other = { ...source, name: "b:5432" };
  expect(newestPrimary([{ ...other, history: first }, source, source])).toBe(source);
  expect(() => newestPrimary([source, other])).toThrow("both primaries");
  expect(() =>
    newestPrimary([source, { ...other, history: third, systemIdentifier: "8" }]),
  ).toThrow("both primaries");
});

test("a segment is named after the timeline on which it ends", () => {
  const size = 0x10_0000n;
  const history = parseHistory(3, "1 0/280000\n2 0/400000\n");
  const names = [0x1f_ffffn, 0x20_0000n, 0x3f_ffffn, 0x40_0000n, 0x1_0010_0000n].map((position) =>
    segmentName(history, position, size),
  );
  expect(names).toEqual([
    "000000010000000000000001",
    "000000020000000000000002",
    "000000020000000000000003",
    "000000030000000000000004",
    "000000030000000100000001",
  ]);
});

const plain: Conditions = {
  isStandby: false,
  isBackup: false,
  isAhead: false,
  isWalAvailable: true,
  rewindObstacle: undefined,
  unloggedRelations: 0,
  logicalSlots: [],
  unknownFiles: [],
};

test.each([
  ["follow", {}, "follow", undefined],
  ["rewind", {}, "rewind", undefined],
  ["copy", {}, "copy", "promoted separately"],
  ["follow", { isWalAvailable: false }, "copy", "removed the required WAL"],
  ["follow", { isAhead: true }, "copy", "replayed WAL that the primary lacks"],
  ["rewind", { rewindObstacle: "of hints" }, "copy", "because of hints"],
  ["follow", { isStandby: true, isBackup: true }, "follow", undefined],
  ["rewind", { isStandby: true, isBackup: true }, "rewind", "base backup"],
  ["follow", { unloggedRelations: 1 }, "follow", "1 unlogged relation."],
  ["follow", { logicalSlots: ["cdc"] }, "follow", "lacks: cdc"],
  ["follow", { isStandby: true, logicalSlots: ["cdc"] }, "follow", undefined],
  ["rewind", { isStandby: true, logicalSlots: ["cdc"] }, "rewind", "lacks: cdc"],
  ["follow", { unknownFiles: ["base/5/1.bak"] }, "follow", undefined],
  ["rewind", { unknownFiles: ["base/5/1.bak"] }, "rewind", "base/5/1.bak"],
] as const)("%s with %j becomes %s, and discards: %s", (planned, conditions, method, loss) => {
  expect(completePlan({ method: planned }, { ...plain, ...conditions })).toEqual({
    method,
    loss: loss && expect.stringContaining(loss),
  });
});
