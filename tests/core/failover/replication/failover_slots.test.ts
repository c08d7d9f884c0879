import { expect, test } from "bun:test";
import { reconcile } from "../../../../core/failover/replication/reconcile.ts";
import { parseSlotNames, type Slot } from "../../../../core/failover/replication/slots.ts";
import { absent, behind, clusterOf, failoverSlot, slot, slotSync, writable } from "../observed.ts";

function stepsOf(servers: Parameters<typeof clusterOf>, managesFailoverSlots = true) {
  const result = reconcile({ ...clusterOf(...servers), managesFailoverSlots });
  return result.kind === "steps" ? result.steps.flat() : [];
}

const primary = (list: string, ...slots: Slot[]) =>
  writable({
    slots: [slot("s1", { isActive: true }), slot("s2", { isActive: true }), ...slots],
    slotSync: slotSync({ standbySlots: parseSlotNames(list) }),
  });
const standby = (slotName: string, given = {}) =>
  behind(0, { slotName, slotSync: slotSync(), ...given });
const setsList = (...slots: string[]) => [{ kind: "set_standby_slots", node: 0, slots }];

test("synchronized_standby_slots lists the attached standbys that synchronize slots", () => {
  const stepsWith = (list: string, last = standby("s2")) =>
    stepsOf([primary(list), standby("s1"), last]);
  expect(stepsWith("s0, s1")).toMatchObject(setsList("s1", "s2"));
  expect(stepsWith('S2,"s1"')).toEqual([]);
  expect(stepsWith("s1, s2", absent())).toMatchObject(setsList("s1"));
  const disabled = standby("s2", { slotSync: slotSync({ isEnabled: false }) });
  expect(stepsWith("s1, s2", disabled)).toMatchObject(setsList("s1"));
  expect(stepsWith("s1, s2", absent({ isAttached: true }))).toEqual([]);
});

test("the list is never emptied", () => {
  expect(stepsOf([primary("s1"), absent()])).toEqual([]);
});

test("the list is cleared on a standby", () => {
  const demoted = standby("s1", { slotSync: slotSync({ standbySlots: ["s0"] }) });
  expect(stepsOf([primary("s1"), demoted])).toMatchObject([
    { kind: "clear_standby_slots", node: 1 },
  ]);
  expect(stepsOf([primary("s1"), demoted], false)).toEqual([]);
});

const copy = failoverSlot({ isSynced: true });

test("the original is dropped if the primary has a valid copy", () => {
  expect(stepsOf([primary("s1", copy), standby("s1", { slots: [failoverSlot()] })])).toMatchObject([
    { kind: "drop_superseded_slot", node: 1, slot: "cdc" },
  ]);
});

test.each<[string, Slot, Slot]>([
  ["the primary lacks it", slot("other"), failoverSlot()],
  ["it was created again on the primary", failoverSlot(), failoverSlot()],
  ["the copy is invalid", { ...copy, invalidationReason: "wal_removed" }, failoverSlot()],
  ["it is in use", copy, failoverSlot({ isActive: true })],
  ["it is not a failover slot", copy, failoverSlot({ isFailover: false })],
  ["it is a copy", copy, copy],
])("a standby's slot is kept if %s", (_, onPrimary, onStandby) => {
  expect(stepsOf([primary("s1", onPrimary), standby("s1", { slots: [onStandby] })])).toEqual([]);
});

test("nothing changes without manage_failover_slots", () => {
  expect(stepsOf([primary("s0", copy), standby("s1", { slots: [failoverSlot()] })], false)).toEqual(
    [],
  );
});
