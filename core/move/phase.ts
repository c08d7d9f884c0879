/**
 * The progress of a move is stored only in the two clusters, so any command can be run again.
 * At most one cluster is writable, and that one has all committed rows.
 */

import type { DatabaseState } from "./facts.ts";

type Pair = { readonly source: DatabaseState; readonly target: DatabaseState | undefined };

export type Phase =
  /** Some database is not replicated yet. */
  | "preparing"
  /** The target is fenced and subscribed, so the source may be writable. */
  | "replicating"
  /** A switch has passed the point of no return, but has not completed. */
  | "committed"
  | "switched";

export function phaseOf(databases: readonly Pair[]): Phase {
  const isReversed = ({ source, target }: Pair) =>
    source.isFenced && source.subscription !== "none" && target?.subscription !== "disabled";
  // A switch commits by dropping the target's subscriptions, one database at a time.
  if (
    databases.every(isReversed) &&
    databases.some(({ target }) => target?.subscription === "none")
  ) {
    const isComplete = ({ source, target }: Pair) =>
      source.subscription === "enabled" && target?.subscription === "none" && !target.isFenced;
    return databases.every(isComplete) ? "switched" : "committed";
  }
  const isReplicating = ({ target }: Pair) => target?.subscription === "enabled" && target.isFenced;
  return databases.every(isReplicating) ? "replicating" : "preparing";
}

export const isWritable = (databases: readonly DatabaseState[]): boolean =>
  databases.every(({ isFenced }) => !isFenced);
