/** The replication logins that a failover depends on. A streaming standby proves none of them: it logged in earlier. */

import type { NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";
import type { ReplicationFault } from "./fault.ts";

export type LoginScope = {
  readonly primary: NodeId;
  /** The servers of the primary's cluster that respond. */
  readonly nodes: readonly NodeId[];
};

export type LoginFailure = {
  readonly node: NodeId;
  readonly target: NodeId;
  readonly error: string;
};

/** The server that `node` replicates from now, then those that a failover could point it to. */
export function loginTargets(
  { backends, follow_primary_command }: Config,
  { primary, nodes }: LoginScope,
  node: NodeId,
  upstream: NodeId = primary,
): readonly NodeId[] {
  // A cascade stays as it is, and follow_primary_command writes its own credentials.
  const isRepointed = upstream === primary && follow_primary_command === "";
  const successors = isRepointed
    ? nodes.filter((id) => id !== node && id !== primary && backends[id]?.failover_priority !== 0)
    : [];
  return nodes.includes(upstream) ? [upstream, ...successors] : [];
}

export const loginFault = ({ node, target, error }: LoginFailure): ReplicationFault => ({
  message: `node ${node} cannot log in to node ${target} for replication`,
  detail: error,
  hint: `It could not reconnect after a restart or failover. Check the role, pg_hba.conf on node ${target}, and primary_conninfo and the password file on node ${node}.`,
  afterMs: 0,
});
