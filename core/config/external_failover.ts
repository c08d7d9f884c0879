/** Whether another system, such as Patroni or a managed service, promotes and repairs the servers. */

import type { Config } from "./schema.ts";

/** If so, pgpool never promotes, and reattaches a failed server once it has recovered. */
export const isFailoverExternal = (
  config: Pick<Config, "cluster_source" | "failover_method">,
): boolean => config.cluster_source !== "static" || config.failover_method === "external";
