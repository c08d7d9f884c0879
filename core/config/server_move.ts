/** Decides what new server addresses in a reloaded configuration mean. */

import { type ClusterState, type NodeId, primaryOrMain } from "../base/state.ts";
import type { DatabaseEntry } from "./pools/pools_file.ts";
import { type BackendConfig, type Config, isUsed } from "./schema.ts";

type NodeAddress = Pick<BackendConfig, "id" | "hostname" | "port">;

/** Undefined if the cluster has several servers, or discovers them. */
export function onlyServerOf(config: Config): BackendConfig | undefined {
  const used = config.backends.filter(isUsed);
  return used.length === 1 && config.cluster_source === "static" ? used[0] : undefined;
}

/** Whether the configuration gives this node another address, or lacks it. */
export function hasMoved({ id, hostname, port }: NodeAddress, { backends }: Config): boolean {
  return backends[id]?.hostname !== hostname || backends[id].port !== port;
}

/** The nodes that receive writes, or would again if the lost primary returned. */
export function writeNodes(state: ClusterState): readonly NodeAddress[] {
  const used = state.nodes.filter(({ port }) => port !== 0);
  const writer: NodeId | undefined =
    state.primary ?? state.quarantinedPrimary ?? state.lostPrimary ?? primaryOrMain(state);
  const isOnlyWriter = state.mode === "streaming_replication" && writer !== undefined;
  return used
    .filter(({ id }) => !isOnlyWriter || id === writer)
    .map(({ id, hostname, port }) => ({ id, hostname, port }));
}

/** Whether writes would go to another server. Pools, caches and monitoring then start over. */
export const movesCluster = (nodes: readonly NodeAddress[], config: Config): boolean =>
  config.cluster_source === "static" && nodes.some((node) => hasMoved(node, config));

/** Where each static node and each entry of the pools file leads. */
export type ServerAddresses = Readonly<Record<string, string>>;

export function serverAddresses({ backends, cluster_source, pools }: Config): ServerAddresses {
  const nodes = cluster_source === "static" ? backends.filter(isUsed) : [];
  const databases = pools?.databases ?? new Map<string, DatabaseEntry>([["*", {}]]);
  return Object.fromEntries([
    ...nodes.map(({ id, hostname, port }) => [`node ${id}`, `${hostname}:${port}`]),
    ...[...databases].map(([name, { host = "", port = 5432, dbname = name }]) => [
      `database ${name}`,
      `${host}:${port}/${dbname}`,
    ]),
  ]);
}

const databaseOf = (key: string): string | undefined => /^database (.*)/s.exec(key)?.[1];

/** A database without an entry of its own uses the entry `*`. */
function addressOf(addresses: ServerAddresses, key: string): string | undefined {
  const name = databaseOf(key);
  if (name === undefined) return addresses[key];
  return addresses[key] ?? addresses["database *"]?.replace(/\/\*$/, () => `/${name}`);
}

/**
 * The databases that have a new address; `all` if a node or the entry `*` has one. A node or database
 * that only one side has is no change.
 */
export function movedDatabases(
  before: ServerAddresses,
  after: ServerAddresses,
): readonly string[] | "all" {
  const names = Object.keys({ ...before, ...after }).flatMap((key) => {
    const [old, current] = [addressOf(before, key), addressOf(after, key)];
    const isNew = old !== undefined && current !== undefined && old !== current;
    return isNew ? (databaseOf(key) ?? "*") : [];
  });
  return names.includes("*") ? "all" : names;
}
