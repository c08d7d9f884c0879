import type { Config } from "./schema.ts";

/**
 * The effective read_consistency. It relies on WAL replay positions, so it requires streaming
 * replication.
 */
export const consistencyOf = (config: Config): Config["read_consistency"] =>
  config.backend_clustering_mode === "streaming_replication" ? config.read_consistency : "eventual";
