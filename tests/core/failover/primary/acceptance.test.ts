import { expect, test } from "bun:test";
import {
  allowedLag,
  type CommitEvidence,
  missingCommits,
  type WritableServer,
} from "../../../../core/failover/primary/acceptance.ts";

const lineage = { systemIdentifier: "7", timeline: 1 };
const last = { ...lineage, serverId: "a", lsn: 0x500n };
const standby = (lsn: bigint, timeline = 1) => ({ ...lineage, timeline, name: "node 1", lsn });
const restarted = (startLsn: bigint, lsn = startLsn) => ({ ...last, serverId: "b", startLsn, lsn });
const promoted = (fork: bigint) => ({
  ...restarted(0x900n),
  timeline: 2,
  switches: [{ timeline: 1, lsn: fork }],
});
const candidate = (lsn: bigint) => ({ ...lineage, lsn, isCandidate: true });
const record = { ...lineage, primary: "s0", standbys: ["s1"], lsn: 0x200n };
const as = (name: string, changes = {}) => ({ record: { ...record, ...changes }, name });
const emptied = { ...restarted(0x900n), systemIdentifier: "8" };
const diverged = { ...standby(0x900n, 2), synchronousName: "s2" };
const PAGE = 0x100_0000n;

type Case = [name: string, server: WritableServer, evidence: Partial<CommitEvidence>];
const decide = (server: WritableServer, evidence: Partial<CommitEvidence>) =>
  missingCommits(server, { standbys: [], ...evidence });

test.each<Case>([
  ["the first primary", restarted(0x100n), {}],
  [
    "the running primary, beside a standby that was given up",
    last,
    { last, standbys: [standby(0x900n)] },
  ],
  ["a restart", restarted(0x500n, 0x600n), { last, standbys: [standby(0x600n)] }],
  [
    "a promotion before a partial record that it had received",
    { ...promoted(0x500n), receivedLsn: PAGE },
    { last: { ...last, lsn: PAGE }, standbys: [standby(PAGE)] },
  ],
  [
    "a promotion before a partial record that a standby cannot replay",
    promoted(0x500n),
    { last, standbys: [{ ...standby(PAGE), idleReplayLsn: 0x500n }] },
  ],
  [
    "a restart beside a standby on a timeline without a primary",
    restarted(0x500n),
    { last, standbys: [diverged], areAllStandbys: true },
  ],
  [
    "a restart beside a diverged standby that has left the record",
    restarted(0x500n),
    { last, standbys: [diverged], synchronous: as("s0") },
  ],
  ["a record of pgpool 0.5", restarted(0x100n, 0x600n), { last: { ...last, serverId: undefined } }],
  ["a candidate within the lag limit", candidate(0x400n), { last, maxLag: 0x100 }],
  ["a promotion without loss", promoted(0x500n), { last, standbys: [standby(0x500n)] }],
  ["a promotion within the lag limit", promoted(0x400n), { last, maxLag: 0x100 }],
  [
    "a synchronous standby",
    promoted(0x400n),
    { last, synchronous: as("s1"), isLastCommitting: true },
  ],
  [
    "the recorded successor",
    promoted(0x400n),
    { last, synchronous: as("s2", { successor: "s2" }) },
  ],
  [
    "a failover that only the shared record has",
    promoted(0x400n),
    { last, synchronous: as("s2", { timeline: 2 }) },
  ],
  [
    "a diverged standby",
    promoted(0x400n),
    { last: { ...last, timeline: 2 }, standbys: [standby(0x500n)] },
  ],
  [
    "a diverged standby without a record",
    promoted(0x400n),
    { standbys: [standby(0x500n), standby(0x800n, 2)] },
  ],
  [
    "a standby of another cluster",
    restarted(0x500n),
    { last, standbys: [{ ...standby(0x900n), systemIdentifier: "8" }] },
  ],
])("accepts %s", (_, server, evidence) => {
  expect(decide(server, evidence)).toBeUndefined();
});

test.each<[...Case, reason: string]>([
  ["an emptied server", emptied, { last }, "system identifier is 8"],
  ["an emptied server without a record", emptied, { standbys: [standby(1n)] }, "system identifier"],
  [
    "an emptied server with only the shared record",
    emptied,
    { synchronous: as("s0") },
    "system identifier",
  ],
  ["a former primary", restarted(0x900n), { last: { ...last, timeline: 2 } }, "former primary"],
  [
    "a primary with a newer standby",
    restarted(0x900n),
    { standbys: [standby(1n, 2)] },
    "was promoted",
  ],
  [
    "a restart while the primary of a newer timeline may be down",
    restarted(0x500n),
    { last, standbys: [diverged] },
    "was promoted",
  ],
  [
    "a restart after a recorded standby has changed its timeline",
    restarted(0x500n),
    { last, standbys: [diverged], synchronous: as("s0", { standbys: ["s1", "s2"] }) },
    "was promoted",
  ],
  [
    "a restart after a successor was recorded",
    restarted(0x500n),
    {
      last,
      standbys: [diverged],
      areAllStandbys: true,
      synchronous: as("s0", { successor: "s1" }),
    },
    "was promoted",
  ],
  [
    "a snapshot just behind a page boundary",
    restarted(PAGE - 0x100n),
    { last: { ...last, lsn: PAGE } },
    "last primary had",
  ],
  [
    "a promotion behind a standby that is still replaying",
    promoted(0x500n),
    { last, standbys: [standby(PAGE)] },
    "node 1 had",
  ],
  [
    "a promotion that discarded complete records",
    { ...promoted(0x300n), receivedLsn: 0x500n },
    { last },
    "from 0/300",
  ],
  ["an old snapshot", restarted(0x300n), { last }, "from 0/300 to 0/500"],
  [
    "an old snapshot without a record",
    restarted(0x300n),
    { standbys: [standby(0x400n)] },
    "node 1 had",
  ],
  [
    "an old snapshot that has written more",
    restarted(0x300n, 0x900n),
    { last, standbys: [standby(0x500n)] },
    "from 0/300",
  ],
  [
    "a candidate beyond the lag limit",
    candidate(0x300n),
    { last, maxLag: 0x100 },
    "failover_max_lag",
  ],
  [
    "a candidate just behind a page boundary",
    candidate(PAGE - 100n),
    { standbys: [standby(PAGE)] },
    "node 1 had",
  ],
  [
    "a restore to a point after the last sample",
    promoted(0x600n),
    { last, synchronous: as("s0") },
    "no standby responds",
  ],
  ["a snapshot with memory", { ...last, lsn: 0x300n }, { last }, "from 0/300"],
  [
    "an old snapshot despite the lag limit",
    restarted(0x300n),
    { last, maxLag: 0x1000 },
    "from 0/300",
  ],
  ["a stale standby", promoted(0x300n), { last, synchronous: as("s2") }, "from 0/300 to 0/500"],
  [
    "a stale standby without its history",
    { ...restarted(0x300n, 0x900n), timeline: 2 },
    { last },
    "from 0/300",
  ],
  [
    "a standby behind another one",
    promoted(0x400n),
    { last, standbys: [standby(0x480n)], maxLag: 0x1000 },
    "node 1 had",
  ],
  [
    "a promotion beyond the lag limit",
    promoted(0x300n),
    { last, maxLag: 0x100 },
    "last primary had",
  ],
  [
    "a restored synchronous standby",
    promoted(0x100n),
    { last, synchronous: as("s1") },
    "from 0/100",
  ],
  [
    "a sibling timeline",
    { ...promoted(0x900n), timeline: 3 },
    { last: { ...last, timeline: 2 } },
    "does not include timeline 2",
  ],
  [
    "a promotion beside a committing primary",
    promoted(0x500n),
    { last, isLastCommitting: true },
    "still commits",
  ],
])("refuses %s", (_, server, evidence, reason) => {
  expect(decide(server, evidence)).toContain(reason);
});

test("only a failover under asynchronous replication may lose WAL", () => {
  const rules = {
    isSynchronousMode: false,
    failoverMaxLag: 9,
    isLastRunning: false,
    mayBeFailover: false,
  };
  expect(allowedLag(rules)).toBe(9);
  expect(allowedLag({ ...rules, failoverMaxLag: -1 })).toBe(Number.POSITIVE_INFINITY);
  expect(allowedLag({ ...rules, isSynchronousMode: true })).toBe(0);
  expect(allowedLag({ ...rules, isLastRunning: true })).toBe(0);
  expect(allowedLag({ ...rules, isLastRunning: true, mayBeFailover: true })).toBe(9);
});
