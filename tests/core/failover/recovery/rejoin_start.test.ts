import { expect, test } from "bun:test";
import { decideStart } from "../../../../core/failover/recovery/rejoin_start.ts";

const history = (timeline: number) => ({
  timeline,
  switches: timeline > 1 ? [{ timeline: 1, lsn: 500n }] : [],
});
const primary = (timeline: number, name = "p:5432") => ({
  role: "primary" as const,
  name,
  systemIdentifier: "7",
  history: history(timeline),
  isConfirmed: false,
});
const standby = (timeline: number, systemIdentifier = "7") => ({
  role: "standby" as const,
  name: "s:5432",
  systemIdentifier,
  timeline,
  lsn: 500n,
  isPromoting: false,
  startedAt: 0,
  upstreams: [],
});
const restarted = { ...standby(2), startedAt: 59_000 };
const down = { role: "unknown" as const, reason: "connection refused" };

const wasPrimary = {
  systemIdentifier: "7",
  history: history(2),
  lsn: 500n,
  hasStandbySignal: false,
  wasStandby: false,
  stoppedAt: 55_000,
  followers: ["s:5432"],
};
const wasStandby = { ...wasPrimary, hasStandbySignal: true, wasStandby: true };
const lostSignal = { ...wasStandby, hasStandbySignal: false };
const crashed = { ...wasPrimary, lastPageEnd: 0x100_0000n };
const oldPrimary = { ...down, name: "old:5432" };
const announcing = (changes = {}, timeline = 2) => ({
  ...restarted,
  timeline,
  waiting: [{ name: "old:5432", systemIdentifier: "7", timeline: 1, ...changes }],
});

test.each([
  ["a crash in a large record", crashed, [{ ...standby(2), lsn: 0x100_0000n }], "start"],
  ["a snapshot that ends before a page", crashed, [{ ...standby(2), lsn: 0x100_2000n }], "wait"],
  ["a snapshot that ends within a page", crashed, [{ ...standby(2), lsn: 600n }], "wait"],
  ["a site restart with the old primary waiting", wasPrimary, [announcing(), oldPrimary], "start"],
  ["a waiting successor", wasPrimary, [announcing({ timeline: 3 }), oldPrimary], "wait"],
  [
    "a waiting server on this timeline",
    wasPrimary,
    [announcing({ timeline: 2 }), oldPrimary],
    "wait",
  ],
  [
    "a waiting server of another cluster",
    wasPrimary,
    [announcing({ systemIdentifier: "8" }), oldPrimary],
    "wait",
  ],
  [
    "an old primary that its own standby may let start",
    wasPrimary,
    [announcing({}, 1), oldPrimary],
    "wait",
  ],
  [
    "a waiting old primary and a missing server",
    wasPrimary,
    [announcing(), oldPrimary, down],
    "wait",
  ],
  ["a primary without other servers", wasPrimary, [], "start"],
  ["a primary with all its standbys", wasPrimary, [standby(1), standby(1)], "start"],
  ["a primary with a majority", wasPrimary, [standby(2), down], "start"],
  ["a primary from an old snapshot", { ...wasPrimary, lsn: 400n }, [standby(2)], "wait"],
  ["a promoted stale standby", wasPrimary, [{ ...standby(1), lsn: 600n }], "wait"],
  ["a site restart", wasPrimary, [restarted, restarted], "start"],
  ["a site restart with a server missing", wasPrimary, [restarted, down], "wait"],
  ["a repointed standby", { ...wasPrimary, followers: [] }, [standby(2), down], "wait"],
  ["a pending promotion", wasPrimary, [{ ...standby(2), isPromoting: true }], "wait"],
  ["a primary with half of the servers", wasPrimary, [standby(2), down, down], "wait"],
  ["a primary whose only standby is down", wasPrimary, [down], "wait"],
  ["a primary with a standby of an older timeline", wasPrimary, [standby(1), down], "wait"],
  ["a primary with a standby of another cluster", wasPrimary, [standby(2, "8")], "wait"],
  ["an old primary whose successor is down", wasPrimary, [standby(2), standby(3)], "wait"],
  ["an old primary", wasPrimary, [primary(3), standby(2)], "rejoin"],
  ["a standby alone", wasStandby, [down, down], "start"],
  ["a standby of the primary", wasStandby, [primary(2)], "start"],
  ["a standby beside an old primary", wasStandby, [primary(1)], "start"],
  ["a standby beside two primaries", wasStandby, [primary(3), primary(3, "q:5432")], "start"],
  ["a standby that missed a promotion", wasStandby, [primary(3)], "rejoin"],
  ["a standby without standby.signal", lostSignal, [primary(2)], "rejoin"],
  ["a standby without standby.signal or primary", lostSignal, [standby(2), down], "wait"],
  ["an empty directory", undefined, [primary(1)], "rejoin"],
  ["an empty directory without a primary", undefined, [standby(1)], "wait"],
] as const)("%s", (_, server, peers, action) => {
  expect(decideStart(server, peers).action).toBe(action);
});

test("a primary never starts while another is running, and is never overwritten by an older one", () => {
  for (const other of [primary(2), primary(1), { ...primary(1), isConfirmed: true }])
    expect(() => decideStart(wasPrimary, [other, standby(2)])).toThrow("second primary");
});
