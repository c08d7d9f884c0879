import { expect, test } from "bun:test";
import { StuckStandbyDetector } from "../../../../core/failover/synchronous/stuck_standbys.ts";
import {
  type Candidate,
  nextSynchronousStep,
  type SynchronousInput,
  type WalSender,
} from "../../../../core/failover/synchronous/synchronous_mode.ts";
import { parseSynchronousRecord } from "../../../../core/failover/synchronous/synchronous_record.ts";
import { ReplayTracker } from "../../../../core/failover/synchronous/synchronous_replay.ts";

const lsn = 2n ** 30n;
const lineage = { systemIdentifier: "1", timeline: 2 };
const record = { ...lineage, primary: "p", standbys: ["a"], lsn };
const sender = (name: string, flushLsn = lsn): WalSender => ({
  name,
  flushLsn,
  replayLsn: flushLsn,
  isStreaming: true,
  isSync: true,
});
const listed = 'FIRST 1 ("a")';

type Scenario = Partial<SynchronousInput> & {
  readonly senders?: readonly WalSender[];
  readonly health?: Candidate["health"];
};

const primaryWith = (senders: readonly WalSender[]) => ({
  ...lineage,
  setting: { active: listed, pending: listed, managed: listed },
  senders,
  lsn,
  isReloaded: true,
  uptimeMs: 60_000,
});
const restarted = { ...primaryWith([]), uptimeMs: 100 };

const decide = ({ senders = [sender("a")], health = "healthy", ...changes }: Scenario) =>
  nextSynchronousStep({
    mode: "on",
    primaryName: "p",
    candidates: ["c", "b", "a"].map((name) => ({ name, health })),
    primary: primaryWith(senders),
    record,
    ...changes,
  });

function stepOf(scenario: Scenario): string {
  const step = decide(scenario);
  if (step.kind === "record") return `[${step.record.standbys}]`;
  return step.kind === "set" ? `[${step.record?.standbys}] '${step.setting}'` : step.kind;
}

const promoting = { ...record, successor: "a" };
const duplicates = [sender("a"), sender("a")];

test.each<[string, Scenario, string]>([
  [
    "the preferred standby joins the listed one",
    { senders: [..."abc"].map((name) => sender(name)) },
    `[a] 'FIRST 2 ("a", "c")'`,
  ],
  ["a lagging standby does not join", { senders: [sender("a"), sender("b", 0n)] }, "done"],
  ["a standby that only pgpool cannot reach stays", { health: "unknown" }, "done"],
  ["a stuck standby is removed", { health: "stuck" }, "[] ''"],
  ["a disconnected standby stays while it responds", { senders: [] }, "done"],
  ["or while it catches up", { senders: [{ ...sender("a"), isStreaming: false }] }, "done"],
  [
    "faster standbys do not displace it",
    { senders: [sender("b"), sender("c")] },
    `[a] 'FIRST 2 ("a", "c")'`,
  ],
  ["one that does not respond is removed", { senders: [], health: "unknown" }, "[] ''"],
  ["unless the primary has just started too", { primary: restarted, health: "unknown" }, "done"],
  ["a detached one is removed even then", { primary: restarted, health: "ineligible" }, "[] ''"],
  ["one that does not reconnect is removed", { senders: [], health: "stuck" }, "[] ''"],
  ["an unrecorded one is not awaited", { senders: [], record: undefined }, "[] ''"],
  [
    "strict mode keeps the last standby",
    { mode: "strict", senders: [], health: "ineligible" },
    "done",
  ],
  ["a duplicate name voids the record", { mode: "strict", senders: duplicates }, "[]"],
  ["an older timeline's record is void", { record: { ...record, timeline: 1 } }, "[]"],
  [
    "a replaced primary is not changed",
    { record: { ...record, timeline: 3 }, senders: [] },
    "wait",
  ],
  ["nor one whose successor does not respond", { record: promoting, health: "unknown" }, "wait"],
  ["an abandoned promotion is cleared", { record: promoting }, "[a]"],
])("%s", (_, scenario, expected) => {
  expect(stepOf(scenario)).toBe(expected);
});

test("strict mode records how much WAL a standby had when it disconnects", () => {
  const scenario = { mode: "strict", record: { ...record, lsn: 1n }, replayedLsn: lsn } as const;
  expect(decide(scenario)).toEqual({ kind: "done" });
  expect(decide({ ...scenario, senders: [] })).toEqual({ kind: "record", record });
  expect(decide({ ...scenario, senders: [], record })).toEqual({ kind: "done" });
});

test("the replayed position is that of the slowest recorded standby, and never decreases on a timeline", () => {
  const tracker = new ReplayTracker();
  const replayed = (senders: readonly WalSender[], timeline = 2) => {
    tracker.sample({ ...primaryWith(senders), timeline });
    return tracker.replayedBy({ ...record, standbys: ["a", "b"], timeline });
  };
  expect(replayed([sender("a", 9n), sender("b", 5n), sender("c", 1n)])).toBe(5n);
  expect(replayed([sender("a", 9n)])).toBe(5n);
  expect(replayed([sender("a", 9n), sender("b", 2n)])).toBe(5n);
  expect(replayed([], 3)).toBe(0n);
});

test("the replayed position decreases when the primary and its standby were both restored", () => {
  const tracker = new ReplayTracker();
  tracker.sample(primaryWith([sender("a", 9n)]));
  tracker.sample({ ...primaryWith([]), lsn: 4n });
  expect(tracker.replayedBy(record)).toBe(9n);
  tracker.sample({ ...primaryWith([sender("a", 3n)]), lsn: 4n });
  expect(tracker.replayedBy(record)).toBe(3n);
});

test("a standby is stuck only if it is behind and makes no progress", () => {
  const detector = new StuckStandbyDetector();
  const stuckAt = (now: number) =>
    detector.update(
      primaryWith([sender("a"), sender("slow", BigInt(now)), sender("stuck", 1n)]),
      now,
    );
  expect([0, 4999, 5000].map(stuckAt)).toEqual([[], [], ["stuck"]]);
});

test("a required standby has five seconds to stream again, after each restart of the primary", () => {
  const detector = new StuckStandbyDetector();
  const stuckAt = (now: number, uptimeMs: number, senders: readonly WalSender[] = []) =>
    detector.update({ ...primaryWith(senders), uptimeMs }, now);
  expect(stuckAt(0, 60_000, [sender("a", 1n)])).toEqual([]);
  expect(stuckAt(9000, 69_000)).toEqual([]);
  expect(stuckAt(20_000, 100)).toEqual([]);
  expect(stuckAt(24_000, 4100)).toEqual([]);
  expect(stuckAt(25_000, 5100, [{ ...sender("a", 2n), isStreaming: false }])).toEqual(["a"]);
  expect(stuckAt(26_000, 6100, [sender("a")])).toEqual([]);
});

test("each stuck standby is taken once", () => {
  const detector = new StuckStandbyDetector();
  const takenAt = (now: number, flushLsn: bigint) => {
    detector.update(primaryWith([sender("a", flushLsn)]), now);
    return detector.takeNew();
  };
  expect([0, 5000, 6000].map((now) => takenAt(now, 1n))).toEqual([[], ["a"], []]);
  expect([7000, 12_000].map((now) => takenAt(now, 2n))).toEqual([[], ["a"]]);
});

test("the stored format is stable, and a truncated record counts as missing", () => {
  const text =
    '{"version":1,"primary":"p","system_identifier":"1","timeline":2,"standbys":["a"],"lsn":"0/40000000"}';
  expect(parseSynchronousRecord(text)).toEqual(record);
  expect(parseSynchronousRecord(text.slice(0, -1))).toBeUndefined();
});
