import { expect, test } from "bun:test";
import type { PromotionInput } from "../../../../core/failover/promotion/promotion_input.ts";
import {
  acknowledgmentRisk,
  formatLosslessFailovers,
  losslessRecordOf,
  type OldPrimaryCommits,
  parseLosslessFailovers,
} from "../../../../core/failover/recovery/lossless_failover.ts";

const failover = { systemIdentifier: "7", timeline: 1, lsn: 0x500n, standbys: ["b", "c"] };
const server: OldPrimaryCommits = {
  systemIdentifier: "7",
  fork: { timeline: 1, lsn: 0x500n },
  synchronousStandbyNames: 'FIRST 2 ("b", "c")',
  synchronousCommit: "on",
  isRestarted: false,
};

test("the commits after a recorded failover were not acknowledged, even after a later one", () => {
  expect(acknowledgmentRisk(server, [failover, { ...failover, timeline: 2 }])).toBeUndefined();
});

test.each<[Partial<OldPrimaryCommits>, string]>([
  [{ systemIdentifier: "8" }, "did not record"],
  [{ fork: { timeline: 2, lsn: 0x500n } }, "did not record"],
  [{ fork: { timeline: 1, lsn: 0x400n } }, "did not record"],
  [{ synchronousStandbyNames: "" }, 'does not require "b"'],
  [{ synchronousStandbyNames: "ANY 1 (b, c)" }, 'does not require "b"'],
  [{ synchronousStandbyNames: "FIRST 1 (b)" }, 'does not require "c"'],
  [{ synchronousCommit: "local" }, "synchronous_commit is local"],
  [{ isRestarted: true }, "restarted"],
])("case %#: commits may have been acknowledged", (change, risk) => {
  expect(acknowledgmentRisk({ ...server, ...change }, [failover])).toContain(risk);
});

test("the setting keeps the last eight failovers, and is empty if it is invalid", () => {
  const all = Array.from({ length: 10 }, (_, at) => ({ ...failover, timeline: at + 1 }));
  expect(parseLosslessFailovers(formatLosslessFailovers(all))).toEqual(all.slice(2));
  for (const text of ["", "{}", formatLosslessFailovers([{ ...failover, standbys: [] }])])
    expect(parseLosslessFailovers(text)).toEqual([]);
});

test("a failover is recorded only if every commit waited for the recorded standbys", () => {
  const record = { ...failover, primary: "a" };
  const primaryInfo = { ...failover, syncNames: server.synchronousStandbyNames };
  const input = { lostName: "a", oldPrimary: { kind: "refused" }, primaryInfo };
  const recordOf = (change: object) =>
    losslessRecordOf({ ...input, synchronous: { record }, ...change } as unknown as PromotionInput);
  expect(recordOf({})).toEqual(record);
  for (const change of [
    { synchronous: undefined },
    { primaryInfo: undefined },
    { primaryInfo: { ...primaryInfo, asyncCommit: "a role has synchronous_commit=off" } },
    { oldPrimary: { kind: "refused", lacksCommits: true } },
  ])
    expect(recordOf(change)).toBeUndefined();
});
