/** Lists what a built-in switchover would lose or strand. None of it prevents the switchover. */

import type { NodeId } from "../base/state.ts";
import { followObstacle, type SwitchoverServer, settingOf } from "./switchover.ts";

export type ReplicationSlot = {
  readonly name: string;
  readonly type: "physical" | "logical";
  readonly isTemporary: boolean;
  /** This and the following fields require PostgreSQL 17. */
  readonly isFailover: boolean;
  readonly isSynced: boolean;
  readonly invalidationReason: string | undefined;
};

/** A member that is to follow the target. The old primary is one. */
export type FutureStandby = {
  readonly node: NodeId;
  readonly isAttached: boolean;
  /** Undefined if it is unreachable. */
  readonly server: SwitchoverServer | undefined;
  /** Why the test of its replication login to the target failed. */
  readonly loginError: string | undefined;
};

export type QueryFailure = { readonly error: string };

export type UnloggedTables = { readonly database: string } & (
  | { readonly tables: readonly string[] }
  | QueryFailure
);

type Slots = {
  readonly onPrimary: readonly ReplicationSlot[];
  readonly onTarget: readonly ReplicationSlot[];
};

export type SwitchoverObservations = {
  readonly from: NodeId;
  readonly target: SwitchoverServer;
  readonly standbys: readonly FutureStandby[];
  readonly slots: Slots | QueryFailure;
  readonly unlogged: readonly UnloggedTables[] | QueryFailure;
};

/** For the dry run of any other switchover. */
export const NOT_BUILTIN_WARNING =
  "pgpool does not promote this node itself, so unlogged tables, replication slots and standbys were not checked";

/** In the present tense, because they are shown both before and after the switchover. */
export function switchoverWarnings(observed: SwitchoverObservations): readonly string[] {
  return [
    ...unloggedWarnings(observed.unlogged),
    ...slotWarnings(observed),
    ...slotShortage(observed),
    ...observed.standbys.flatMap((standby) => standbyWarning(standby, observed.target) ?? []),
  ];
}

export function standbyWarning(
  { node, isAttached, server, loginError }: FutureStandby,
  target: SwitchoverServer,
): string | undefined {
  if (!isAttached) return `node ${node} is detached, so the switchover does not repoint it`;
  const why = loginError ?? (server && followObstacle(server, target));
  return why && `node ${node} cannot replicate from node ${target.node}: ${why}`;
}

function unloggedWarnings(unlogged: SwitchoverObservations["unlogged"]): readonly string[] {
  if ("error" in unlogged) return [`could not check for unlogged tables: ${unlogged.error}`];
  const losses = unlogged.flatMap((each) =>
    "tables" in each && each.tables.length > 0
      ? `unlogged tables in database "${each.database}" lose their rows: ${listOf(each.tables)}`
      : [],
  );
  const failed = unlogged.filter((each) => "error" in each);
  const failures = [...Map.groupBy(failed, ({ error }) => error)].map(([error, group]) => {
    const names = listOf(group.map(({ database }) => `database "${database}"`));
    return `could not check for unlogged tables in ${names}: ${error}`;
  });
  return [...losses, ...failures];
}

function slotWarnings(observed: SwitchoverObservations): readonly string[] {
  const { from, target, standbys, slots } = observed;
  if ("error" in slots) return [`could not check the replication slots: ${slots.error}`];
  const members = [target, ...standbys.flatMap(({ server }) => server ?? [])];
  const memberSlots = members.map((server) => settingOf(server, "primary_slot_name"));
  return slots.onPrimary
    .filter(({ name, isTemporary }) => !isTemporary && !memberSlots.includes(name))
    .map((slot) => {
      const copy = slots.onTarget.find(({ name }) => name === slot.name);
      return slotWarning(slot, copy, from, target.node);
    });
}

/** A standby cannot stream if its slot cannot be created on the target. */
function slotShortage({ target, standbys, slots }: SwitchoverObservations): readonly string[] {
  if ("error" in slots) return [];
  const missing = standbys
    .map(({ isAttached, server }) => isAttached && server && settingOf(server, "primary_slot_name"))
    .filter((slot) => slot && !slots.onTarget.some(({ name }) => name === slot));
  const needed = slots.onTarget.length + missing.length;
  if (needed <= Number(settingOf(target, "max_replication_slots"))) return [];
  return [
    `not all standbys can replicate from node ${target.node}: it needs max_replication_slots = ${needed}`,
  ];
}

function slotWarning(
  { name, type, isFailover }: ReplicationSlot,
  copy: ReplicationSlot | undefined,
  from: NodeId,
  to: NodeId,
): string {
  const retains = `retains WAL on node ${from} until it is dropped`;
  if (!isFailover) {
    const namesake = copy === undefined ? "" : ", which has its own slot of that name";
    return `${type} replication slot "${name}" is not moved to node ${to}${namesake}, and ${retains}`;
  }
  const why = whyNotReady(copy);
  if (why !== undefined)
    return `failover slot "${name}" is not ready on node ${to} (${why}), so it is not moved, and ${retains}`;
  // PostgreSQL does not replace a slot that it did not create by synchronization.
  return `failover slot "${name}" continues on node ${to}, but the original blocks slot synchronization and ${retains}`;
}

function whyNotReady(copy: ReplicationSlot | undefined): string | undefined {
  if (copy?.isSynced !== true) return "it is not synchronized";
  if (copy.invalidationReason !== undefined) return `it is invalid: ${copy.invalidationReason}`;
  return copy.isTemporary ? "its initial synchronization is incomplete" : undefined;
}

const NAMES_MAX = 20;

function listOf(names: readonly string[]): string {
  const shown = names.slice(0, NAMES_MAX).join(", ");
  return names.length > NAMES_MAX ? `${shown} and ${names.length - NAMES_MAX} more` : shown;
}
