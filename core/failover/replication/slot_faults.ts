/** Finds the slots that retain WAL, block their consumers or would not survive a failover, for the log and `doctor`. */
import type { Advice } from "../diagnosis/diagnosis.ts";
import type { ReplicationFault } from "./fault.ts";
import {
  conflictingSlots,
  dropSlotSql,
  failoverSlotsOf,
  findSlot,
  isSuperseded,
  missingSyncSettings,
  type SlotServer,
  whyNotReady,
} from "./slots.ts";

const SETTLE_MS = 15_000;
/** An idle slot synchronization worker sleeps for up to 30 s. */
const INITIAL_SYNC_MS = 90_000;
const MEGABYTE = 2 ** 20;

export function slotFaults(
  primary: SlotServer,
  standbys: readonly SlotServer[],
): readonly ReplicationFault[] {
  return [
    ...standbySlotFaults(primary, standbys),
    ...standbys.flatMap((standby) => syncFaults(standby, primary)),
    ...unprotectedSlots(primary),
  ];
}

/** A standby's synchronized copy cannot be dropped, and follows the primary's slot. */
export function retainedWal(
  { node, slots, maxWalBytes }: SlotServer,
  isStandby: boolean,
): readonly ReplicationFault[] {
  return slots
    .filter(({ isActive, isSynced }) => !isActive && !(isStandby && isSynced))
    .filter(({ retainedBytes }) => retainedBytes > maxWalBytes)
    .map(({ name, retainedBytes }) => ({
      message: `inactive replication slot "${name}" on node ${node} retains WAL`,
      detail: `It retains ${Math.round(retainedBytes / MEGABYTE)} MB, more than max_wal_size.`,
      hint: `If it is no longer needed, run ${dropSlotSql(name)} there.`,
      afterMs: 0,
    }));
}

/** The present faults, and those that a failover would cause. */
export function slotAdvice(
  primary: SlotServer,
  standbys: readonly SlotServer[],
  managesFailoverSlots: boolean,
): readonly Advice[] {
  const faults = [
    ...slotFaults(primary, standbys),
    ...[primary, ...standbys].flatMap((server) => retainedWal(server, server !== primary)),
  ];
  if (failoverSlotsOf(primary).length > 0) {
    faults.push(...settingFaults(primary));
    if (!managesFailoverSlots)
      faults.push(...standbys.flatMap((standby) => blockedAfterFailover(standby, standbys)));
  }
  return faults.map(({ message, detail, hint }) => ({
    impact: "configuration",
    message,
    fix: `${detail} ${hint}`,
  }));
}

function standbySlotFaults(
  primary: SlotServer,
  standbys: readonly SlotServer[],
): readonly ReplicationFault[] {
  const { node, slotSync } = primary;
  if (slotSync === undefined || failoverSlotsOf(primary).length === 0) return [];
  if (slotSync.standbySlots.length === 0 && standbys.length > 0)
    return [
      {
        message: `synchronized_standby_slots is empty on node ${node}`,
        detail:
          "Consumers of failover slots can get ahead of the standbys, and then miss changes after a failover.",
        hint: "List the slots of the standbys in it, or set manage_failover_slots = on.",
        afterMs: SETTLE_MS,
      },
    ];
  return slotSync.standbySlots
    .filter((name) => !findSlot(primary, name)?.isActive)
    .map((name) => ({
      message: `logical replication from node ${node} waits for replication slot "${name}"`,
      detail: `It is listed in synchronized_standby_slots, but ${findSlot(primary, name) ? "is inactive" : "does not exist"}.`,
      hint: "Restore its standby, or remove it from the list. manage_failover_slots removes it if another standby remains.",
      afterMs: SETTLE_MS,
    }));
}

function blockedAfterFailover(
  { node, slotSync }: SlotServer,
  standbys: readonly SlotServer[],
): readonly ReplicationFault[] {
  const used = standbys.filter((each) => each.node !== node).map(({ slotName }) => slotName);
  const unused = slotSync?.standbySlots.filter((name) => !used.includes(name)) ?? [];
  if (unused.length === 0) return [];
  return [
    {
      message: `after a failover to node ${node}, logical replication would wait`,
      detail: `Its synchronized_standby_slots lists ${unused.join(", ")}, which no remaining standby uses.`,
      hint: "Change the list, or set manage_failover_slots = on.",
      afterMs: 0,
    },
  ];
}

function syncFaults(standby: SlotServer, primary: SlotServer): readonly ReplicationFault[] {
  const slots = failoverSlotsOf(primary);
  if (slots.length === 0) return [];
  const causes = [...settingFaults(standby), ...conflictFaults(standby, primary)];
  if (causes.length > 0) return causes;
  return slots.flatMap(({ name }) => {
    const why = whyNotReady(findSlot(standby, name));
    if (why === undefined) return [];
    return {
      message: `failover slot "${name}" is not ready on node ${standby.node}`,
      detail: `A promotion of that node would lose the slot, because ${why}.`,
      hint: "The consumer must advance the slot, and the standby must stream directly from the primary. See its server log.",
      afterMs: INITIAL_SYNC_MS,
    };
  });
}

function settingFaults(server: SlotServer): readonly ReplicationFault[] {
  const missing = missingSyncSettings(server);
  if (missing.length === 0) return [];
  return [
    {
      message: `node ${server.node} cannot synchronize failover slots as a standby`,
      detail: "Its next promotion can lose them.",
      hint: `Set ${missing.join(", ")} there.`,
      afterMs: SETTLE_MS,
    },
  ];
}

const conflictFaults = (standby: SlotServer, primary: SlotServer): readonly ReplicationFault[] =>
  conflictingSlots(standby, primary).map((slot) => {
    const drop = `run ${dropSlotSql(slot.name)} on node ${standby.node}`;
    const hint = isSuperseded(slot, primary)
      ? `Set manage_failover_slots = on, or ${drop}.`
      : `It may hold changes that the primary's slot lacks. Consume them, then ${drop}.`;
    return {
      message: `replication slot "${slot.name}" on node ${standby.node} blocks slot synchronization`,
      detail: `Node ${primary.node} has a failover slot of that name, which another failover would lose.`,
      hint: slot.isActive ? `Connect its consumer to the primary, then ${drop}.` : hint,
      afterMs: SETTLE_MS,
    };
  });

const unprotectedSlots = ({ node, slots }: SlotServer): readonly ReplicationFault[] =>
  slots
    .filter(({ isPhysical, isFailover, isTemporary }) => !isPhysical && !isFailover && !isTemporary)
    .map(({ name }) => ({
      message: `logical replication slot "${name}" on node ${node} would not survive a failover`,
      detail: "It is not a failover slot, so its consumer would miss changes.",
      hint: "Enable the failover option of the slot or subscription, which requires PostgreSQL 17.",
      afterMs: INITIAL_SYNC_MS,
    }));
