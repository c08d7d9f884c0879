/** The steps of `manage_failover_slots`, which keeps logical replication running after a promotion. */
import type { NodeId } from "../../base/state.ts";
import type { ObservedCluster, ObservedServer } from "./observed_cluster.ts";
import { conflictingSlots, findSlot, isSuperseded } from "./slots.ts";

export type FailoverSlotStep = { readonly node: NodeId } & (
  | { readonly kind: "drop_superseded_slot"; readonly slot: string }
  | { readonly kind: "set_standby_slots"; readonly slots: readonly string[] }
  | { readonly kind: "clear_standby_slots" }
);

export function failoverSlotSteps(
  { members, managesFailoverSlots }: ObservedCluster,
  primary: ObservedServer,
): readonly FailoverSlotStep[] {
  if (!managesFailoverSlots) return [];
  const attached = members.filter(({ isAttached }) => isAttached).map(({ server }) => server);
  const servers = attached
    .filter((server) => server !== undefined)
    .filter(({ systemIdentifier }) => systemIdentifier === primary.systemIdentifier);
  const standbys = servers.filter(
    ({ standby, slotSync }) => standby && standby.role !== "cascade" && slotSync?.isEnabled,
  );
  return [
    // An attached standby can be promoted, so one failed query must not remove it from the list.
    ...(attached.includes(undefined) ? [] : standbySlotSteps(primary, standbys)),
    ...standbys.flatMap((standby) => dropSteps(standby, primary)),
    ...servers.flatMap(clearSteps),
  ];
}

/**
 * A standby does not keep the slots of other standbys. On PostgreSQL 17.0 to 17.6 and 18.0, a
 * missing slot in the list makes every parallel query fail.
 */
const clearSteps = ({ node, standby, slotSync }: ObservedServer): readonly FailoverSlotStep[] =>
  standby !== undefined && slotSync !== undefined && slotSync.standbySlots.length > 0
    ? [{ kind: "clear_standby_slots", node }]
    : [];

function standbySlotSteps(
  primary: ObservedServer,
  standbys: readonly ObservedServer[],
): readonly FailoverSlotStep[] {
  const slots = standbys
    .map(({ slotName }) => slotName)
    .filter((name) => findSlot(primary, name)?.isPhysical)
    .sort();
  // With an empty list, consumers could receive changes that the next primary lacks.
  if (slots.length === 0) return [];
  const isCurrent = slots.join() === primary.slotSync?.standbySlots.toSorted().join();
  return isCurrent ? [] : [{ kind: "set_standby_slots", node: primary.node, slots }];
}

const dropSteps = (standby: ObservedServer, primary: ObservedServer): readonly FailoverSlotStep[] =>
  conflictingSlots(standby, primary)
    .filter((slot) => !slot.isActive && isSuperseded(slot, primary))
    .map(({ name }) => ({ kind: "drop_superseded_slot", node: standby.node, slot: name }));
