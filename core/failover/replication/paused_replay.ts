/** Explains why a standby has paused WAL replay. Shared by the log, the status and `pgpool doctor`. */

import type { NodeId } from "../../base/state.ts";

/** A hot standby pauses replay when it finds that one of these is higher on the primary. */
export const HOT_STANDBY_LIMITS = [
  "max_connections",
  "max_worker_processes",
  "max_wal_senders",
  "max_prepared_transactions",
  "max_locks_per_transaction",
] as const;

export type ReplayState = {
  readonly isPaused: boolean;
  readonly hasTarget: boolean;
  /** The values of `HOT_STANDBY_LIMITS`. Empty before PostgreSQL 14, which shuts down instead. */
  readonly limits: ReadonlyMap<string, number>;
};

export type ReplayPause = { readonly cause: string; readonly hint: string };

/** PostgreSQL reports the cause only in its log, so it is inferred from the settings. */
export function replayPause(
  standby: ReplayState | undefined,
  primary: ReplayState | undefined,
): ReplayPause | undefined {
  if (!standby?.isPaused) return undefined;
  const insufficient = [...standby.limits].flatMap(([name, value]) => {
    const required = primary?.limits.get(name) ?? 0;
    return value < required ? `${name} = ${value} is lower than ${required} on the primary` : [];
  });
  if (insufficient.length > 0)
    return {
      cause: insufficient.join(", "),
      hint: "Set at least the primary's value on the standby, and restart it. Until then it cannot be promoted, and pg_wal_replay_resume() shuts it down.",
    };
  if (standby.hasTarget)
    return {
      cause: "it has a recovery target",
      hint: "Remove the recovery target, and restart it. pg_wal_replay_resume() could promote it.",
    };
  if (primary === undefined)
    return { cause: "the cause is unknown without a primary", hint: "See its server log." };
  return {
    cause: "pg_wal_replay_pause() was probably called",
    hint: "Unless its server log shows another cause, run SELECT pg_wal_replay_resume() on it.",
  };
}

export const pauseMessage = (node: NodeId, { cause }: Pick<ReplayPause, "cause">): string =>
  `WAL replay is paused on node ${node}: ${cause}`;
