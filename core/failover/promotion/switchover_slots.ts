/** Lists what a built-in switchover does to replication slots, with the fix for each. */
import {
  dropSlotSql,
  failoverSlotsOf,
  findSlot,
  missingSyncSettings,
  type Slot,
  type SlotServer,
  whyNotReady,
} from "../replication/slots.ts";

export type SwitchoverSlots = {
  readonly primary: SlotServer;
  readonly target: SlotServer;
  /** The other attached standbys. */
  readonly others: readonly SlotServer[];
  /** `manage_failover_slots`. */
  readonly isManaged: boolean;
};

/** `maxSlots` is the target's max_replication_slots. */
export function slotWarnings(servers: SwitchoverSlots, maxSlots: number): readonly string[] {
  const { primary, target, others } = servers;
  const moved = [primary, target, ...others].map(({ slotName }) => slotName);
  const foreign = primary.slots.filter(
    ({ name, isTemporary }) => !isTemporary && !moved.includes(name),
  );
  return [
    ...foreign.flatMap((slot) => slotWarning(slot, servers) ?? []),
    ...(failoverSlotsOf(primary).length > 0
      ? [...inactiveStandbySlots(servers), ...syncObstacles(servers)]
      : []),
    ...slotShortage(servers, maxSlots),
  ];
}

function slotWarning(
  { name, isPhysical, isFailover, isSynced }: Slot,
  { primary, target, isManaged }: SwitchoverSlots,
): string | undefined {
  const copy = findSlot(target, name);
  const retains = `retains WAL on node ${primary.node} until it is dropped`;
  if (!isFailover) {
    const namesake = copy === undefined ? "" : ", which has its own slot of that name";
    const fix = isPhysical
      ? `its consumer needs a slot on node ${target.node}`
      : "only a failover slot (PostgreSQL 17) is moved";
    return `${isPhysical ? "physical" : "logical"} replication slot "${name}" is not moved to node ${target.node}${namesake}, and ${retains}; ${fix}`;
  }
  const why = whyNotReady(copy);
  if (why !== undefined)
    return `failover slot "${name}" is not ready on node ${target.node} (${why}), so it is not moved, and ${retains}; ${syncFix(target, copy)}`;
  // PostgreSQL resumes the synchronization of a slot that began as a copy.
  if (isSynced || (isManaged && primary.slotSync?.isEnabled)) return undefined;
  return `failover slot "${name}" continues on node ${target.node}, but the original blocks slot synchronization and ${retains}; after the switchover, run ${dropSlotSql(name)} there`;
}

function syncFix(target: SlotServer, copy: Slot | undefined): string {
  const missing = missingSyncSettings(target);
  if (missing.length > 0) return `node ${target.node} needs ${missing.join(", ")}`;
  if (copy?.isSynced === false)
    return `the outdated slot of that name on node ${target.node} must be dropped first`;
  return "its consumer must advance it until it is synchronized";
}

function inactiveStandbySlots({
  primary,
  target,
  others,
  isManaged,
}: SwitchoverSlots): readonly string[] {
  const standbys = [primary, ...others].filter(({ slotName }) => slotName !== "");
  if (isManaged && standbys.some(({ slotSync }) => slotSync?.isEnabled)) return [];
  const isUsed = (name: string) =>
    standbys.some(({ slotName }) => slotName === name) || findSlot(target, name)?.isActive;
  return (target.slotSync?.standbySlots ?? [])
    .filter((name) => !isUsed(name))
    .map(
      (name) =>
        `logical replication from node ${target.node} waits for replication slot "${name}", which no standby uses; remove it from synchronized_standby_slots there`,
    );
}

const syncObstacles = ({ primary, others }: SwitchoverSlots): readonly string[] =>
  [primary, ...others].flatMap((server) => {
    const missing = missingSyncSettings(server).join(", ");
    return missing === ""
      ? []
      : `node ${server.node} cannot synchronize failover slots as a standby; it needs ${missing}`;
  });

/** A standby cannot stream if its slot cannot be created on the target. */
function slotShortage(
  { primary, target, others }: SwitchoverSlots,
  maxSlots: number,
): readonly string[] {
  const missing = [primary, ...others].filter(
    ({ slotName }) => slotName !== "" && !findSlot(target, slotName),
  );
  const needed = target.slots.length + missing.length;
  if (needed <= maxSlots) return [];
  return [
    `not all standbys can replicate from node ${target.node}: it needs max_replication_slots = ${needed}`,
  ];
}
