/**
 * A standalone server is the `host` of a pools_file entry, outside the cluster of pgpool.conf.
 * Sessions see it as a raw cluster of one node that is always up.
 */
import { type ClusterState, nodeId } from "../../base/state.ts";
import { type PoolServer, serverOf } from "../../config/pools/resolve.ts";
import type { Config } from "../../config/schema.ts";

/** Each as `host:port`. An entry with its own TLS settings may also name a node. */
export function standaloneServersOf(config: Config): readonly string[] {
  const entries = [...(config.pools?.databases.values() ?? [])];
  const servers = entries.flatMap((entry) => serverOf(config, entry) ?? []);
  const addresses = servers.flatMap(({ hosts, port }) => hosts.map((host) => `${host}:${port}`));
  const nodes = config.backends.map(({ hostname, port }) => `${hostname}:${port}`);
  return [...new Set(addresses).difference(new Set(nodes))];
}

export const standaloneState = ({ hosts, port }: PoolServer, now: number): ClusterState => ({
  version: 0,
  mode: "raw",
  primary: undefined,
  nodes: [
    {
      id: nodeId(0),
      hostname: hosts.join(","),
      port,
      status: "up",
      serverRole: "unknown",
      weight: 1,
      delay: 0,
      delayByTime: false,
      replicationState: "",
      replicationSyncState: "",
      lastStatusChange: now,
    },
  ],
});

/**
 * Turns off routing, and the query cache: the server may be a standby, whose changes pgpool never
 * sees. `backends` stays, since resolving a pool depends on it.
 */
export const standaloneConfig = (config: Config): Config => ({
  ...config,
  backend_clustering_mode: "raw",
  load_balance_mode: false,
  disable_load_balance_on_write: "off",
  read_consistency: "eventual",
  memory_cache_enabled: false,
});
