/** The warning about hot_standby_feedback, shared by the log and `pgpool doctor`. */
import type { NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";

/** Whether load balancing can send reads to this node while it is a standby. */
export function receivesReads(config: Config, node: NodeId): boolean {
  if (config.backend_clustering_mode !== "streaming_replication" || !config.load_balance_mode)
    return false;
  const { user, database, appName } = config.redirects;
  const isPreferred = [...user, ...database, ...appName].some((each) => each.node === node);
  return isPreferred || (config.backends[node]?.weight ?? 0) > 0;
}

export const feedbackWarning = (server: string): string =>
  `hot_standby_feedback is off on ${server}, so VACUUM on the primary can cancel its queries`;

export const FEEDBACK_HINT =
  "Set hot_standby_feedback = on there and reload PostgreSQL. Long queries on the standby then delay the removal of dead rows on the primary.";
