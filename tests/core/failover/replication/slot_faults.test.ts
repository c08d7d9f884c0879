import { expect, test } from "bun:test";
import { slotAdvice } from "../../../../core/failover/replication/slot_faults.ts";
import type { SlotServer } from "../../../../core/failover/replication/slots.ts";
import { failoverSlot, slot, slotServer, slotSync } from "../observed.ts";

type Given = Partial<SlotServer>;

const copy = failoverSlot({ isSynced: true });
const member = slot("s1", { isActive: true });
const listing = (...standbySlots: string[]) => ({ slotSync: slotSync({ standbySlots }) });
const adviceOf = (primary: Given, standby: Given) =>
  slotAdvice(
    slotServer(0, { slots: [member, copy], ...listing("s1"), ...primary }),
    [slotServer(1, { slots: [copy], ...standby })],
    false,
  ).map(({ message, fix }) => `${message}: ${fix}`);

test("no advice if the slots are synchronized or there is no failover slot", () => {
  expect(adviceOf({}, {})).toEqual([]);
  expect(adviceOf({ slots: [] }, { slots: [], slotName: "" })).toEqual([]);
});

test.each<[string, Given, Given]>([
  ["but does not exist", listing("s0", "s1"), {}],
  ["but is inactive", { slots: [slot("s1"), copy] }, {}],
  ["synchronized_standby_slots is empty", listing(), {}],
  ["after a failover to node 1", {}, listing("s0")],
  ["node 0 cannot synchronize", { slotName: "" }, {}],
  ["Set dbname in primary_conninfo", {}, { slotSync: slotSync({ lacksDbname: true }) }],
  ["Set hot_standby_feedback = on", {}, { slotSync: slotSync({ hasFeedback: false }) }],
  ["is not ready on node 1", {}, { slots: [{ ...copy, isTemporary: true }] }],
  ["or run SELECT pg_drop", {}, { slots: [failoverSlot()] }],
  ["Connect its consumer to the primary", {}, { slots: [failoverSlot({ isActive: true })] }],
  ["may hold changes", { slots: [member, failoverSlot()] }, { slots: [failoverSlot()] }],
  ["would not survive", { slots: [failoverSlot({ isFailover: false })] }, {}],
])("advice: %s", (text, primary, standby) => {
  expect(adviceOf(primary, standby)).toEqual([expect.stringContaining(text)]);
});
