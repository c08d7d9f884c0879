import { expect, test } from "bun:test";
import { nodeId } from "../../../core/base/state.ts";
import type { SwitchoverServer } from "../../../core/cluster/switchover.ts";
import {
  type FutureStandby,
  type ReplicationSlot,
  type SwitchoverObservations,
  switchoverWarnings,
} from "../../../core/cluster/switchover_warnings.ts";

const defaults = {
  recovery_target_timeline: "latest",
  max_connections: "100",
  max_replication_slots: "10",
};
const server = (node: number, settings: Record<string, string> = {}): SwitchoverServer => ({
  node: nodeId(node),
  role: "standby",
  systemIdentifier: "1",
  timeline: 1,
  isStreaming: true,
  journal: undefined,
  settings: new Map(Object.entries({ ...defaults, ...settings })),
});

const standby = (node: number, overrides: Partial<FutureStandby> = {}): FutureStandby => ({
  node: nodeId(node),
  isAttached: true,
  server: server(node),
  loginError: undefined,
  ...overrides,
});

const slot = (name: string, overrides: Partial<ReplicationSlot> = {}): ReplicationSlot => ({
  name,
  type: "physical",
  isTemporary: false,
  isFailover: false,
  isSynced: false,
  invalidationReason: undefined,
  ...overrides,
});

const warningsOf = (overrides: Partial<SwitchoverObservations>) =>
  switchoverWarnings({
    from: nodeId(0),
    target: server(1),
    standbys: [standby(0)],
    slots: { onPrimary: [], onTarget: [] },
    unlogged: [{ database: "shop", tables: [] }],
    ...overrides,
  });

test("members' slots and temporary slots are not reported", () => {
  const onPrimary = [slot("s1"), slot("s2"), slot("backup", { isTemporary: true })];
  const warnings = warningsOf({
    target: server(1, { primary_slot_name: "s1" }),
    standbys: [standby(0), standby(2, { server: server(2, { primary_slot_name: "s2" }) })],
    slots: { onPrimary, onTarget: [] },
  });
  expect(warnings).toEqual([]);
});

test("other slots stay on the old primary", () => {
  const onPrimary = [slot("archiver"), slot("cdc", { type: "logical" })];
  expect(warningsOf({ slots: { onPrimary, onTarget: [slot("archiver")] } })).toEqual([
    'physical replication slot "archiver" is not moved to node 1, which has its own slot of that name, and retains WAL on node 0 until it is dropped',
    'logical replication slot "cdc" is not moved to node 1, and retains WAL on node 0 until it is dropped',
  ]);
});

test.each<[string, Partial<ReplicationSlot> | undefined]>([
  ["continues on node 1", { isSynced: true }],
  ["not ready on node 1 (it is not synchronized)", undefined],
  ["not ready on node 1 (it is not synchronized)", { isSynced: false }],
  ["not ready on node 1 (its initial", { isSynced: true, isTemporary: true }],
  ["(it is invalid: wal_removed)", { isSynced: true, invalidationReason: "wal_removed" }],
])("a failover slot: %s", (text, copy) => {
  const original = slot("cdc", { type: "logical", isFailover: true });
  const onTarget = copy === undefined ? [] : [{ ...original, ...copy }];
  expect(warningsOf({ slots: { onPrimary: [original], onTarget } })).toEqual([
    expect.stringContaining(text),
  ]);
});

test.each<[string, Partial<FutureStandby>]>([
  ["node 2 cannot replicate from node 1: no password", { loginError: "no password" }],
  ["node 1 has a higher max_connections", { server: server(2, { max_connections: "50" }) }],
  ["allow_alter_system is off", { server: server(2, { allow_alter_system: "off" }) }],
  ["recovery_target_timeline", { server: server(2, { recovery_target_timeline: "current" }) }],
  ["node 2 is detached", { isAttached: false, server: undefined }],
])("a stranded standby: %s", (text, overrides) => {
  expect(warningsOf({ standbys: [standby(0), standby(2, overrides)] })).toEqual([
    expect.stringContaining(text),
  ]);
});

test("the target needs room for the slots of its standbys", () => {
  const warningsWith = (max_replication_slots: string) =>
    warningsOf({
      target: server(1, { max_replication_slots }),
      standbys: [0, 2].map((id) =>
        standby(id, { server: server(id, { primary_slot_name: `s${id}` }) }),
      ),
      slots: { onPrimary: [], onTarget: [slot("s0"), slot("other")] },
    });
  expect(warningsWith("3")).toEqual([]);
  expect(warningsWith("2")).toEqual([expect.stringContaining("needs max_replication_slots = 3")]);
});

test("unlogged tables are listed by database, up to a limit", () => {
  const many = Array.from({ length: 25 }, (_, i) => `t${i}`);
  const unlogged = [
    { database: "shop", tables: ["public.cart", "public.visit"] },
    { database: "etl", tables: many },
  ];
  expect(warningsOf({ unlogged })).toEqual([
    'unlogged tables in database "shop" lose their rows: public.cart, public.visit',
    expect.stringMatching(/"etl" .*, t19 and 5 more$/),
  ]);
});

test("a failed check is a warning", () => {
  const error = "timeout";
  expect(warningsOf({ slots: { error }, unlogged: { error } })).toEqual([
    "could not check for unlogged tables: timeout",
    "could not check the replication slots: timeout",
  ]);
  expect(warningsOf({ unlogged: ["a", "b"].map((database) => ({ database, error })) })).toEqual([
    'could not check for unlogged tables in database "a", database "b": timeout',
  ]);
});
