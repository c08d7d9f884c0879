/** Decides which clients use the shared pools, and so are subject to their limits. */
import { replicates } from "../base/state.ts";
import { usesTransactionPooling } from "./pool_modes.ts";
import type { PoolSettings } from "./pools/resolve.ts";
import type { Config } from "./schema.ts";

/** Whether pool limits also apply to session pooling, which then needs no client slots. */
export const limitsAllModes = (config: Config): boolean =>
  (config.pools !== undefined || config.max_server_connections > 0) &&
  !replicates({ mode: config.backend_clustering_mode });

export const hasSharedPools = (config: Config): boolean =>
  usesTransactionPooling(config) || limitsAllModes(config);

/** If false, the client needs a slot and has its own connections. */
export const usesSharedPool = (
  config: Config,
  { pool, replication }: { readonly pool: PoolSettings; readonly replication: boolean },
): boolean => !replication && (pool.mode !== "session" || limitsAllModes(config));

/** Without pools_file, default_pool_size does not apply to session pooling. */
export const poolSizeOf = (config: Config, { mode, isListed, size }: PoolSettings): number =>
  mode === "session" && !isListed ? config.num_init_children : size;
