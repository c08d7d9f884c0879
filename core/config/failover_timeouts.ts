/** The timeouts that `pgpool init --failover` writes. docs/reference/failover_benchmarks.md has the timeline. */
import type { Config } from "./schema.ts";

export const PROMOTION_TIMEOUTS = [
  {
    comment: "A primary that restarts within max_retries * retry_delay is not replaced.",
    values: {
      health_check_period: "1s",
      health_check_timeout: "3s",
      health_check_max_retries: 10,
      health_check_retry_delay: "1s",
    },
  },
  {
    comment: "An unresponsive server is detached after three timeouts instead of eleven.",
    values: { health_check_retry_timeout: "10s" },
  },
  {
    comment: "pgpool retries until a promotion is safe. Clients wait for at most 30 s.",
    values: { search_primary_node_timeout: 0 },
  },
] as const;

/** For several pgpools, by `wd_store`. A lost leader is replaced before the health checks fail. */
export const LEADER_TIMEOUTS = {
  etcd: {
    comment: "A lost leader is replaced when its lease expires.",
    values: { wd_etcd_lease: "6s" },
  },
  watchdog: {
    comment: "A leader without a majority resigns after 3 s, and is replaced after 5 s.",
    values: {
      wd_leader_lease: "on",
      wd_interval: "1s",
      wd_heartbeat_keepalive: "1s",
      wd_heartbeat_deadtime: "5s",
    },
  },
} as const satisfies Record<Config["wd_store"], unknown>;
