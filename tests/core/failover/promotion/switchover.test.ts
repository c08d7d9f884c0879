import { expect, test } from "bun:test";
import { nodeId } from "../../../../core/base/state.ts";
import {
  type Journal,
  journalHeader,
  journalProposal,
  nextCompletionStep,
  parseJournal,
  type SwitchoverServer,
  unmetPrecondition,
} from "../../../../core/failover/promotion/switchover.ts";

const [from, to] = [nodeId(0), nodeId(1)];
const journal: Journal = { id: 7, from, to, timeline: 3 };
const defaults = {
  is_superuser: "on",
  server_version_num: "130000",
  restart_after_crash: "on",
  hot_standby: "on",
  recovery_target_timeline: "latest",
  max_connections: "100",
};
const set = (values: Record<string, string>) => ({
  settings: new Map(Object.entries({ ...defaults, ...values })),
});

type Overrides = Partial<SwitchoverServer>;
const server = (node: number, overrides: Overrides = {}): SwitchoverServer => ({
  node: nodeId(node),
  role: "standby",
  systemIdentifier: "1",
  timeline: 3,
  isStreaming: true,
  journal: undefined,
  ...set({}),
  ...overrides,
});

test("the first proposal in the journal wins", () => {
  const header = `${journalHeader(journal)}\n`;
  expect(parseJournal("")).toBeUndefined();
  expect(parseJournal(header)).toEqual(journal);
  expect(parseJournal(`${header}${journalProposal(from)}\n${journalProposal(to)}\n`)).toEqual({
    ...journal,
    chosen: from,
  });
});

const refusal = (primary: Overrides, target: Overrides) =>
  unmetPrecondition(server(0, { role: "primary", ...primary }), server(1, target), ["Server0"]);

test.each(["", "*", "ANY 1 (server0, server1)"])(
  "accepts synchronous_standby_names '%s'",
  (names) => {
    expect(refusal({}, set({ synchronous_standby_names: names }))).toBeUndefined();
  },
);

test.each<[string, Overrides, Overrides]>([
  ["superuser", set({ is_superuser: "off" }), {}],
  ["PostgreSQL 13", set({ server_version_num: "120010" }), {}],
  ["restart_after_crash = 'on'", set({ restart_after_crash: "off" }), {}],
  ["recovery_target_name = ''", set({ recovery_target_name: "x" }), {}],
  ["allow_alter_system is off", set({ allow_alter_system: "off" }), {}],
  ["standby.signal", { role: "demoting" }, {}],
  ["another cluster", {}, { systemIdentifier: "2" }],
  ["not streaming", {}, { isStreaming: false }],
  ["higher max_connections", {}, set({ max_connections: "200" })],
  ["commits would block", {}, set({ synchronous_standby_names: "server1" })],
])("refuses a switchover: %s", (reason, primary, target) => {
  expect(refusal(primary, target)).toContain(reason);
});

const undecided = server(0, { journal });
const committed = server(0, { journal: { ...journal, chosen: to } });
const aborted = server(0, { journal: { ...journal, chosen: from } });
const promoted = server(1, { role: "primary", timeline: 4 });

test.each<[string, SwitchoverServer[], object]>([
  ["no server is chosen", [undecided, server(1)], { kind: "roll_back" }],
  ["the target is chosen", [committed, server(1)], { kind: "promote", node: to }],
  ["the chosen target is unreachable", [committed], { kind: "wait" }],
  ["the target is promoted", [committed, promoted], { kind: "finish", primary: to }],
  ["the old primary is chosen", [aborted], { kind: "promote", node: from }],
  ["it is about to restart", [{ ...aborted, role: "demoting" }], { kind: "wait" }],
  [
    "it was never demoted",
    [{ ...aborted, role: "primary" }],
    { primary: from, wasPromoted: false },
  ],
])("completing a switchover: %s", (_, servers, step) => {
  expect(nextCompletionStep(servers, 3)).toMatchObject(step);
});

test("a copied or stale journal is ignored", () => {
  expect(nextCompletionStep([server(2, { journal })], 3)).toBeUndefined();
  expect(nextCompletionStep([undecided, promoted], 3)).toBeUndefined();
  expect(nextCompletionStep([{ ...aborted, role: "primary" }], 4)).toBeUndefined();
});
