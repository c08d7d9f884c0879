/**
 * Routing results. Routes are immutable and interned by node set and reason, so routing does not
 * allocate.
 */

import { type ClusterState, isLive, type NodeId, nodeId } from "../../core/base/state.ts";
import type { ProxyReason, RouteReason } from "../../core/reports/view/route_reasons.ts";
import type { CatalogLookup } from "./catalog_lookups.ts";
import type { FenceStep } from "./freshness.ts";

export type { ProxyReason, RouteReason } from "../../core/reports/view/route_reasons.ts";

/** A prepared statement that is missing on the node and must be prepared there first. */
type Reprepare = {
  readonly name: string;
  /** The client's PREPARE command; undefined for a protocol-level statement. */
  readonly sql: string | undefined;
};

export type NodesRoute = {
  readonly kind: "nodes";
  /** Ascending, never empty. */
  readonly nodes: readonly NodeId[];
  /**
   * The node whose response is forwarded: the primary or main node if included, else the lowest id.
   */
  readonly main: NodeId;
  readonly why: RouteReason;
  readonly reprepare: Reprepare | undefined;
  /** Pgpool-II's log text for why a read is not load balanced. */
  readonly notBalanced: string | undefined;
};

const notBalancedTexts: { readonly [R in RouteReason]?: string } = {
  system_catalog: "systems catalogs are used",
  unreadable_catalogs: "the user lacks permission to read the catalogs",
  temporary_table: "temporary tables are used",
  unlogged_table: "unlogged tables are used",
  writing_function: "writing functions are used",
  delayed: "of too much replication delay",
  cold_start: "of track table mutation cold start",
  written_lately: "a table was recently written",
  not_replayed: "the standby has not replayed what it reads",
};

export type Route =
  NodesRoute | { readonly kind: "proxy"; readonly why: ProxyReason } | LookupRoute;

/** Metadata is missing. The session must look it up, cache it and route again. */
export type LookupRoute = {
  readonly kind: "lookup";
  /** No random number was used before these queries. */
  readonly lookups: readonly CatalogLookup[];
  /** For `read_consistency`. */
  readonly freshness?: FenceStep;
};

/** Caches the routes for one configuration of one engine. */
export class RouteTable {
  readonly showPool: Route = { kind: "proxy", why: "show_pool" };
  readonly pgpoolCommand: Route = { kind: "proxy", why: "pgpool_command" };
  readonly #singles = new Map<RouteReason, NodesRoute[]>();
  readonly #sets = new Map<string, NodesRoute>();

  one(node: NodeId, why: RouteReason): NodesRoute {
    let routes = this.#singles.get(why);
    if (routes === undefined) {
      routes = [];
      this.#singles.set(why, routes);
    }
    const cached = routes[node];
    if (cached !== undefined) return cached;
    const created = route([node], node, why);
    routes[node] = created;
    return created;
  }

  /** All live nodes. The client gets the main node's response. */
  all(cluster: ClusterState, why: RouteReason): NodesRoute {
    if (cluster !== this.#cluster) {
      this.#cluster = cluster;
      this.#all.clear();
    }
    const cached = this.#all.get(why);
    if (cached !== undefined) return cached;
    const live = cluster.nodes.filter(isLive).map(({ id }) => id);
    const [main = nodeId(0)] = live;
    const created = live.length === 0 ? this.one(main, why) : this.several(live, main, why);
    this.#all.set(why, created);
    return created;
  }
  /** Valid for the cluster state in `#cluster`. */
  readonly #all = new Map<RouteReason, NodesRoute>();
  #cluster: ClusterState | undefined;

  /** `nodes` ascending, `main` among them. */
  several(nodes: readonly NodeId[], main: NodeId, why: RouteReason): NodesRoute {
    if (nodes.length === 1) return this.one(main, why);
    const key = `${why} ${main}  ${nodes.join()}`;
    let cached = this.#sets.get(key);
    if (cached === undefined) {
      cached = route(nodes, main, why);
      this.#sets.set(key, cached);
    }

    return cached;
  }
}

function route(nodes: readonly NodeId[], main: NodeId, why: RouteReason): NodesRoute {
  const notBalanced = notBalancedTexts[why];
  return { kind: "nodes", nodes, main, why, reprepare: undefined, notBalanced };
}
