/** Whether and how soon built-in promotion may start. */

import { isFailoverExternal } from "../../config/external_failover.ts";
import type { BackendConfig, Config } from "../../config/schema.ts";

export const STUCK_PROMOTION_HINT =
  "Check its log, restore_command and recovery_end_command. A promotion cannot be canceled: stop that server so that another can be promoted.";

export const promotesInternally = (config: Config): boolean =>
  config.backend_clustering_mode === "streaming_replication" &&
  config.failover_method === "promote" &&
  config.failover_command === "";

/** What promotes a standby at an operator's request. */
export function promoterOf(config: Config): "builtin" | "script" | "none" {
  if (config.backend_clustering_mode !== "streaming_replication" || isFailoverExternal(config))
    return "none";
  if (config.failover_command !== "") return "script";
  return config.failover_method === "promote" ? "builtin" : "none";
}

/**
 * How long a primary may be down before it is replaced. A client's failed connection detaches it at
 * once, but must not shorten the time that the health check retries allow for a restart.
 */
export function restartGraceMs(primary: BackendConfig | undefined): number {
  if (primary === undefined || primary.health_check_period <= 0) return 0;
  return primary.health_check_max_retries * primary.health_check_retry_delay * 1000;
}
