/** A server's replication slots, and the conditions under which PostgreSQL synchronizes failover slots. */
import type { NodeId } from "../../base/state.ts";

export type Slot = {
  readonly name: string;
  readonly isPhysical: boolean;
  readonly isActive: boolean;
  readonly isTemporary: boolean;
  /** The WAL that it keeps from being removed. */
  readonly retainedBytes: number;
  /** A logical slot that PostgreSQL 17 or later synchronizes to standbys. */
  readonly isFailover: boolean;
  /** Created by synchronization. It remains set after a promotion. */
  readonly isSynced: boolean;
  readonly invalidationReason: string | undefined;
};

export type SlotSyncSettings = {
  /** sync_replication_slots. */
  readonly isEnabled: boolean;
  /** hot_standby_feedback. */
  readonly hasFeedback: boolean;
  readonly hasLogicalWal: boolean;
  /** A standby's primary_conninfo is known to have no dbname. */
  readonly lacksDbname: boolean;
  /** synchronized_standby_slots. */
  readonly standbySlots: readonly string[];
};

export type SlotServer = {
  readonly node: NodeId;
  /** primary_slot_name. */
  readonly slotName: string;
  readonly slots: readonly Slot[];
  readonly maxWalBytes: number;
  /** Undefined before PostgreSQL 17. */
  readonly slotSync: SlotSyncSettings | undefined;
};

export const findSlot = ({ slots }: SlotServer, name: string): Slot | undefined =>
  slots.find((slot) => slot.name === name);

export const failoverSlotsOf = ({ slots }: SlotServer): readonly Slot[] =>
  slots.filter(({ isFailover }) => isFailover);

/** Slot names have only lower case letters, digits and underscores, so quotes are redundant. */
export const parseSlotNames = (list: string): readonly string[] =>
  list.toLowerCase().match(/\w+/g) ?? [];

export const dropSlotSql = (name: string): string => `SELECT pg_drop_replication_slot('${name}')`;

/** The settings that the server lacks to synchronize slots as a standby. */
export function missingSyncSettings({ slotName, slotSync }: SlotServer): readonly string[] {
  if (slotSync === undefined) return [];
  return [
    !slotSync.isEnabled && "sync_replication_slots = on",
    !slotSync.hasFeedback && "hot_standby_feedback = on",
    !slotSync.hasLogicalWal && "wal_level = logical",
    slotName === "" && "primary_slot_name",
    slotSync.lacksDbname && "dbname in primary_conninfo",
  ].filter((setting) => setting !== false);
}

/** Why a consumer could not continue with this copy of a failover slot after a promotion. */
export function whyNotReady(copy: Slot | undefined): string | undefined {
  if (copy?.isSynced !== true) return "it is not synchronized";
  if (copy.invalidationReason !== undefined) return `it is invalid: ${copy.invalidationReason}`;
  return copy.isTemporary ? "its initial synchronization is incomplete" : undefined;
}

/** PostgreSQL stops synchronizing at a slot of the same name that it did not create. */
export const conflictingSlots = (standby: SlotServer, primary: SlotServer): readonly Slot[] =>
  standby.slots.filter(({ name, isSynced }) => !isSynced && findSlot(primary, name)?.isFailover);

/**
 * Whether the primary's slot is a valid copy of this one. One that was created again instead starts
 * later, and then only the original can decode the changes in between.
 */
export const isSuperseded = ({ name, isFailover }: Slot, primary: SlotServer): boolean =>
  isFailover && whyNotReady(findSlot(primary, name)) === undefined;
