import { expect, test } from "bun:test";
import { describeDifferences } from "../../../../core/failover/diagnosis/comparison.ts";

const scan = (...checksums: readonly string[]) =>
  new Map(checksums.map((checksum, id) => [id, new Map([["table t", checksum]])]));

test.each([
  [
    "a stable difference",
    scan("a", "b"),
    ['table t in database "d" differs (backend 0: a; backend 1: b)'],
  ],
  ["a commit in progress", scan("b", "b"), []],
  [
    "concurrent writes",
    scan("b", "c"),
    ['could not compare table t in database "d": it is being modified'],
  ],
])("the second scan identifies %s", (_, second, expected) => {
  const advice = describeDifferences("d", scan("a", "b"), second);
  expect(advice.map(({ message }) => message)).toEqual([...expected]);
});
