import type { Config } from "./schema.ts";

/**
 * The read_consistency that is in force. It needs positions in the WAL, which show how far a server has
 * replayed.
 */
export const consistencyOf = (config: Config): Config["read_consistency"] =>
  config.backend_clustering_mode === "streaming_replication" ? config.read_consistency : "eventual";
