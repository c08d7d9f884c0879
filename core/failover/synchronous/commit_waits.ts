/** Decides where a cancel request could end a commit's wait for a synchronous standby. */
import { PgpoolError } from "../../base/errors.ts";
import { type ClusterState, isLive, type NodeId, replicates } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";

/** The estimates are for processes whose wait events the user may not see. */
export type CommitState = "committing" | "probably_committing" | "probably_running";

export type CommitReport = {
  /** Whether synchronous_standby_names is set. */
  readonly isSynchronous: boolean;
  /** By process ID. Other processes are not committing. */
  readonly states: ReadonlyMap<number, CommitState>;
};

/**
 * A condition on pg_stat_activity. A signal that arrives while the commit record is written stays
 * pending, and ends the wait that follows.
 */
export const mayBeCommittingSql = `(wait_event = 'SyncRep'
  OR backend_xid IS NOT NULL AND wait_event ~* '^(wal|xact|clog|commit|slru|twophase)')`;

export const managesSynchronousStandbys = (
  config: Pick<Config, "synchronous_fencing" | "synchronous_mode">,
): boolean => config.synchronous_fencing || config.synchronous_mode !== "off";

/**
 * True for a primary, also one whose standbys pgpool does not know, and for a detached node, which
 * may be an old primary with waiting commits.
 */
export function mayHaveWaitingCommits(state: ClusterState, node: NodeId): boolean {
  const { mode, primary, nodes } = state;
  // Nodes diverge if only some of them cancel a statement.
  if (replicates(state)) return false;
  if (mode !== "streaming_replication") return true;
  const isAttached = nodes.some((each) => each.id === node && isLive(each));
  return primary === undefined || node === primary || !isAttached;
}

/** Ends a session whose cancel request arrived during a commit. */
export class CommitOutcomeUnknown extends PgpoolError {
  override readonly sqlstate = "08007";
  override readonly severity = "FATAL";

  constructor() {
    super("terminating connection because its commit cannot be canceled", {
      detail: "The transaction may have committed on the primary, but can be lost in a failover.",
    });
  }
}
