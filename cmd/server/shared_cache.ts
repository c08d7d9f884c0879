/** The query cache in memcached, which several pgpools share (`memqcache_method`). */
import { randomBytes } from "node:crypto";
import type { Log } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { EngineOptions } from "../../proxy/engine/engine.ts";
import { Memcached } from "../../proxy/query_cache/memcached.ts";
import { SharedResults } from "../../proxy/query_cache/shared_results.ts";

/** Warns if the query cache is enabled but other settings prevent its use. */
export function warnOfUnusedCache(config: Config, log: Log): void {
  const { memory_cache_enabled, backend_clustering_mode: mode, read_consistency } = config;
  if (!memory_cache_enabled) return;
  if (mode === "native_replication" || mode === "snapshot_isolation")
    log.write("WARNING", `the query cache is not used with backend_clustering_mode "${mode}"`);
  else if (mode === "streaming_replication" && read_consistency === "strict")
    log.write("WARNING", 'the query cache is not used with read_consistency "strict"');
}

/** `clear` (--clear-oidmaps) invalidates the results already in memcached. */
export function sharedResults(
  config: Config,
  clear: boolean,
  log: Log,
): Pick<EngineOptions, "sharedResults"> {
  if (!config.memory_cache_enabled || config.memqcache_method !== "memcached") return {};
  const { memqcache_memcached_host: host, memqcache_memcached_port: port } = config;
  const memory = new Memcached(host, port);
  return {
    sharedResults: (onChanged) => {
      const shared = new SharedResults({
        client: memory,
        // The pgpools of a watchdog cluster have the same key. It is empty without a watchdog.
        secret: config.wd_authkey,
        randomBytes,
        expireSeconds: config.memqcache_expire,
        onChanged,
        onLost: (reason) => {
          const detail = `memcached at ${host}:${port}: ${reason}`;
          log.write("LOG", "query cache is not used until memcached responds again", { detail });
        },
        onConnected: () => log.write("LOG", `query cache uses memcached at ${host}:${port}`),
        clock: Date.now,
        after: (ms, task) => {
          setTimeout(task, ms).unref();
        },
      });
      void shared.begin(clear);
      return shared;
    },
  };
}
