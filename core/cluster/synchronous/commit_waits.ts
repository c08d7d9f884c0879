/** Decides where a cancel request could end a commit's wait for a synchronous standby. */
import { PgpoolError } from "../../base/errors.ts";
import { type ClusterState, isLive, type NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";

type Settings = Pick<Config, "failover_method" | "synchronous_fencing" | "synchronous_mode">;

/** Whether built-in promotion relies on commits having waited for a standby. */
export const requiresReplicatedCommits = (config: Settings, hasSeenStandby: boolean): boolean =>
  config.synchronous_fencing ||
  config.synchronous_mode !== "off" ||
  (config.failover_method === "promote" && hasSeenStandby);

/** True for the primary, and for a detached node, which may be an old primary with waiting commits. */
export function mayHaveWaitingCommits(
  { mode, primary, nodes }: ClusterState,
  node: NodeId,
): boolean {
  if (mode !== "streaming_replication") return false; // as for a standalone server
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
