/**
 * Builds rules, clusters and catalogs for tests of routing, from the few values that a test needs.
 */

import { type BackendNode, type ClusterState, nodeId } from "../../../core/base/state.ts";
import { loadConfig } from "../../../core/config/load.ts";
import { noTable } from "../../../core/sql/rewrite/table_columns.ts";
import type {
  CatalogLookups,
  FunctionSessionEffect,
} from "../../../proxy/routing/catalog_lookups.ts";
import { RecentWrites } from "../../../proxy/routing/recent_writes.ts";
import type { RecentlyWritten } from "../../../proxy/routing/recently_written.ts";
import { type RoutingRules, routingRules } from "../../../proxy/routing/rules.ts";

export type Settings = { readonly [name: string]: string };

/** Returns the routing rules of a pgpool.conf with these lines. */
export const rulesOf = (settings: Settings, nodes = 3): RoutingRules =>
  routingRules(configOf(settings, nodes).config);

/** By the text of the file. Model tests load the same few for thousands of sessions. */
const loadedConfigs = new Map<string, ReturnType<typeof loadConfig>>();

/** Loads a pgpool.conf with these lines, like the program. The result is shared: do not modify it. */
export function configOf(settings: Settings, nodes = 3): ReturnType<typeof loadConfig> {
  const backends = Array.from({ length: nodes }, (_, id) => [
    `backend_hostname${id} = 'h${id}'`,
    `backend_port${id} = ${5432 + id}`,
  ]).flat();
  const lines = Object.entries(settings).map(([name, value]) => `${name} = '${value}'`);
  const text = [...backends, ...lines].join("\n");
  const loaded =
    loadedConfigs.get(text) ??
    loadConfig({
      file: "/etc/pgpool.conf",
      readFile: (path) => (path === "/etc/pgpool.conf" ? text : undefined),
      osHostname: "localhost",
    });
  loadedConfigs.set(text, loaded);
  return loaded;
}

export function clusterOf(
  nodes: readonly Partial<BackendNode>[],
  rest: Partial<ClusterState> = {},
): ClusterState {
  return {
    version: 1,
    mode: "streaming_replication",
    primary: nodeId(0),
    ...rest,
    nodes: nodes.map((node, id) => ({
      id: nodeId(id),
      hostname: `h${id}`,
      port: 5432 + id,
      status: "up",
      serverRole: id === 0 ? "primary" : "standby",
      weight: 1 / nodes.length,
      delay: 0,
      delayByTime: false,
      replicationState: "",
      replicationSyncState: "",
      lastStatusChange: 0,
      ...node,
    })),
  };
}

/** A complete catalog: a name that is not given is an ordinary permanent table or a stable function. */
export function catalogOf(known: {
  readonly volatile?: readonly string[];
  readonly leaves?: { readonly [name: string]: FunctionSessionEffect };
  readonly unlogged?: readonly string[];
  readonly volatileViews?: readonly string[];
  readonly temporary?: ReadonlySet<string>;
  readonly sequences?: readonly string[];
}): CatalogLookups {
  return {
    relation: ({ name }) => ({
      systemCatalog: name.startsWith("pg_"),
      unlogged: known.unlogged?.includes(name) ?? false,
      callsVolatile: known.volatileViews?.includes(name) ?? false,
      sequence: known.sequences?.includes(name) ?? false,
    }),
    columns: { of: () => noTable },
    indirectCalls: () => [],
    usesTimeIndirectly: () => false,
    settingsReadBy: () => [],
    temporaries: {
      has: (name) => known.temporary?.has(name) ?? false,
      hasAny: () => known.temporary !== undefined && known.temporary.size > 0,
    },
    function: ({ name }) => ({
      volatile: known.volatile?.includes(name) ?? false,
      sessionEffect: known.leaves?.[name] ?? "nothing",
    }),
  };
}

/** Tracks writes with its own clock, and without the waiting time after a start. */
export const trackingOf = (clock: () => number): RecentWrites =>
  new RecentWrites({
    clock,
    sizeMax: 100,
    params: {
      track_table_mutation_ttl_factor: 5,
      track_table_mutation_max_staleness: 0,
      track_table_mutation_cold_start_duration: 0,
    },
  });

/** No recent writes. */
export const nothingWritten: RecentlyWritten = { isCold: false, isStale: () => false };
