/** Lists what a built-in switchover would lose or strand. Only a loss of data prevents it. */

import type { NodeId } from "../../base/state.ts";
import { followObstacle, type SwitchoverServer, settingOf } from "./switchover.ts";
import { type SwitchoverSlots, slotWarnings } from "./switchover_slots.ts";

/** A member that is to follow the target. The old primary is one. */
export type FutureStandby = {
  readonly node: NodeId;
  readonly isAttached: boolean;
  /** Undefined if it is unreachable. */
  readonly server: SwitchoverServer | undefined;
  /** Why it cannot be repointed, or cannot log in to the target. */
  readonly followError: string | undefined;
};

export type QueryFailure = { readonly error: string };

export type UnloggedTables = { readonly database: string } & (
  | {
      readonly tables: readonly string[];
      readonly sequences?: readonly string[];
      /** Including empty ones. */
      readonly hasUnloggedTables?: boolean;
    }
  | QueryFailure
);

export type SwitchoverObservations = {
  readonly primary: SwitchoverServer;
  readonly target: SwitchoverServer;
  readonly standbys: readonly FutureStandby[];
  readonly slots: SwitchoverSlots | QueryFailure;
  readonly unlogged: readonly UnloggedTables[] | QueryFailure;
};

/** For the dry run of any other switchover. */
export const NOT_BUILTIN_WARNING =
  "pgpool does not promote this node itself, so unlogged tables, replication slots and standbys were not checked";

/** In the present tense, because they are shown both before and after the switchover. */
export function switchoverWarnings(observed: SwitchoverObservations): readonly string[] {
  const { primary, target, standbys, slots, unlogged } = observed;
  return [
    ...unloggedWarnings(unlogged),
    ...("error" in slots
      ? [`could not check the replication slots: ${slots.error}`]
      : slotWarnings(slots, Number(settingOf(target, "max_replication_slots")))),
    ...archiveWarnings(primary, target),
    ...standbys.flatMap((standby) => standbyWarning(standby, target) ?? []),
  ];
}

export function standbyWarning(
  { node, isAttached, server, followError }: FutureStandby,
  target: SwitchoverServer,
): string | undefined {
  if (!isAttached) return `node ${node} is detached, so the switchover does not repoint it`;
  const why = followError ?? (server && followObstacle(server, target));
  return why && `node ${node} cannot replicate from node ${target.node}: ${why}`;
}

export const unloggedHint = (to: NodeId): string =>
  `Make them logged with ALTER TABLE ... SET LOGGED or ALTER SEQUENCE ... SET LOGGED. To accept the loss, run "pgpool pcp promote_node --switchover --force -n ${to}".`;

/** The data that a switchover is known to destroy. */
export function unloggedLosses(unlogged: SwitchoverObservations["unlogged"]): readonly string[] {
  if ("error" in unlogged) return [];
  const losses = unlogged.flatMap((each) =>
    "tables" in each && each.tables.length > 0
      ? `unlogged tables in database "${each.database}" lose their rows: ${listOf(each.tables)}`
      : [],
  );
  const resets = unlogged.flatMap((each) =>
    "tables" in each && each.sequences?.length
      ? `unlogged sequences in database "${each.database}" are reset: ${listOf(each.sequences)}`
      : [],
  );
  return [...losses, ...resets];
}

function unloggedWarnings(unlogged: SwitchoverObservations["unlogged"]): readonly string[] {
  if ("error" in unlogged) return [`could not check for unlogged tables: ${unlogged.error}`];
  const failed = unlogged.filter((each) => "error" in each);
  const failures = [...Map.groupBy(failed, ({ error }) => error)].map(([error, group]) => {
    const names = listOf(group.map(({ database }) => `database "${database}"`));
    return `could not check for unlogged tables in ${names}: ${error}`;
  });
  return [...unloggedLosses(unlogged), ...failures];
}

/** With archive_mode = always, the old primary continues to archive as a standby. */
const archiveWarnings = (primary: SwitchoverServer, target: SwitchoverServer): readonly string[] =>
  settingOf(primary, "archive_mode") === "on" && settingOf(target, "archive_mode") === "off"
    ? [`WAL archiving stops, because archive_mode is off on node ${target.node}`]
    : [];

const NAMES_MAX = 20;

function listOf(names: readonly string[]): string {
  const shown = names.slice(0, NAMES_MAX).join(", ");
  return names.length > NAMES_MAX ? `${shown} and ${names.length - NAMES_MAX} more` : shown;
}
