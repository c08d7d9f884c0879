import { expect, test } from "bun:test";
import {
  type SwitchoverSlots,
  slotWarnings,
} from "../../../../core/failover/promotion/switchover_slots.ts";
import type { Slot } from "../../../../core/failover/replication/slots.ts";
import { failoverSlot, slot, slotServer, slotSync } from "../observed.ts";

const withSlots = (node: number, ...slots: Slot[]) => slotServer(node, { slots });
const copy = failoverSlot({ isSynced: true });
const warningsOf = (given: Partial<SwitchoverSlots>, maxSlots = 10) =>
  slotWarnings(
    {
      primary: withSlots(0, copy),
      target: withSlots(1, copy),
      others: [slotServer(2)],
      isManaged: false,
      ...given,
    },
    maxSlots,
  );

test("members' slots and temporary slots are not reported", () => {
  const primary = withSlots(0, slot("s1"), slot("s2"), slot("backup", { isTemporary: true }));
  expect(warningsOf({ primary })).toEqual([]);
});

test("other slots stay on the old primary", () => {
  const primary = withSlots(0, slot("archiver"), slot("cdc", { isPhysical: false }));
  expect(warningsOf({ primary, target: withSlots(1, slot("archiver")) })).toEqual([
    expect.stringContaining(
      'physical replication slot "archiver" is not moved to node 1, which has its own slot',
    ),
    expect.stringContaining(
      'logical replication slot "cdc" is not moved to node 1, and retains WAL on node 0',
    ),
  ]);
});

test.each([
  ["(it is not synchronized)", withSlots(1)],
  ["node 1 needs primary_slot_name", slotServer(1, { slotName: "" })],
  ["must be dropped first", withSlots(1, failoverSlot())],
  ["(its initial", withSlots(1, { ...copy, isTemporary: true })],
  ["(it is invalid: wal_removed)", withSlots(1, { ...copy, invalidationReason: "wal_removed" })],
])("a failover slot that is not ready: %s", (text, target) => {
  expect(warningsOf({ target })).toEqual([expect.stringContaining(text)]);
});

test("the original is reported only if the operator must drop it", () => {
  const primary = withSlots(0, failoverSlot());
  expect(warningsOf({ primary })).toEqual([
    expect.stringContaining("pg_drop_replication_slot('cdc')"),
  ]);
  expect(warningsOf({ primary, isManaged: true })).toEqual([]);
  expect(warningsOf({ primary: withSlots(0, copy) })).toEqual([]);
});

test("the target's synchronized_standby_slots must list only its future standbys", () => {
  const target = slotServer(1, {
    slots: [copy],
    slotSync: slotSync({ standbySlots: ["s0", "s1", "s2"] }),
  });
  expect(warningsOf({ target })).toEqual([
    expect.stringContaining('waits for replication slot "s1"'),
  ]);
  expect(warningsOf({ target, isManaged: true })).toEqual([]);
});

test("the target needs enough free slots for its standbys", () => {
  const target = withSlots(1, slot("s0"), copy);
  expect(warningsOf({ target }, 3)).toEqual([]);
  expect(warningsOf({ target }, 2)).toEqual([
    expect.stringContaining("needs max_replication_slots = 3"),
  ]);
});
