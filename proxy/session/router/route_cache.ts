/**
 * Caches the routes of stateless statements while their dependencies are unchanged. All routes
 * expire with the earliest catalog entry they used.
 */
import type { ClusterState, NodeId } from "../../../core/base/state.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { NodesRoute } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

/** The cache is cleared after this time to make room for other statements. */
export const ROUTE_TTL_MS = 10_000;
/** Capacity of a session's private cache, and of the one shared by a database's new sessions. */
const PRIVATE_COUNT_MAX = 256;
const SHARED_COUNT_MAX = 1000;
const DATABASES_MAX = 2000;

/** Routing inputs that all sessions share. */
export type RoutingInputs = {
  readonly cluster: ClusterState;
  readonly rules: RoutingRules;
  /** Incremented whenever the database's cached table metadata is invalidated. */
  readonly generation: number;
  /** Sources of the current values. `coarseNow` is the time of the engine's last tick. */
  readonly engine: { readonly state: ClusterState; readonly coarseNow: number };
  readonly database: { readonly generation: number };
};

/** The dependencies and expiry time of cached routes. */
export type RouteDependencies = RoutingInputs & {
  expiresAt: number;
  /** The source of the model, if a route used it. The routes survive if any session polls in time. */
  source?: PolledSource | undefined;
};

type PolledSource = { readonly isDue: boolean };

/**
 * Whether the routes are still valid, assuming unchanged rules. Uses the coarse clock, so expiry
 * may be up to a second late.
 */
export const areCurrent = (dependencies: RouteDependencies): boolean =>
  dependencies.engine.state === dependencies.cluster &&
  dependencies.database.generation === dependencies.generation &&
  dependencies.source?.isDue !== true &&
  dependencies.engine.coarseNow < dependencies.expiresAt;

export class RouteCache {
  /** Stored inline: most idle sessions have one statement, and a Map would waste memory. */
  #first: StatementAnalysis | undefined;
  #firstRoute: NodesRoute | undefined;
  #others: Map<StatementAnalysis, NodesRoute> | undefined;
  #dependencies: RouteDependencies | undefined;
  readonly #countMax: number;

  constructor(countMax = PRIVATE_COUNT_MAX) {
    this.#countMax = countMax;
  }

  find(analysis: StatementAnalysis, current: RoutingInputs, now: number): NodesRoute | undefined {
    return this.validate(current, now) ? this.#routeOf(analysis) : undefined;
  }

  /** Returns whether there are valid routes, and clears stale ones. */
  validate({ cluster, rules, generation }: RoutingInputs, now: number): boolean {
    const dependencies = this.#dependencies;
    if (dependencies === undefined) return false;
    const isSame =
      dependencies.cluster === cluster &&
      dependencies.rules === rules &&
      dependencies.generation === generation;
    if (isSame && now < dependencies.expiresAt && dependencies.source?.isDue !== true) return true;
    this.clear();
    return false;
  }

  #routeOf(analysis: StatementAnalysis): NodesRoute | undefined {
    return analysis === this.#first ? this.#firstRoute : this.#others?.get(analysis);
  }

  /** Call only after `find` has missed. The whole cache expires by `expiresAt`. */
  add(
    analysis: StatementAnalysis,
    route: NodesRoute,
    dependencies: RoutingInputs,
    expiresAt: number,
  ): void {
    if (this.#dependencies === undefined) {
      this.#first = analysis;
      this.#firstRoute = route;
      this.#dependencies = { ...dependencies, expiresAt, source: undefined };
      return;
    }
    this.expireBy(expiresAt);
    this.#others ??= new Map();
    if (this.#others.size < this.#countMax) this.#others.set(analysis, route);
  }

  /** Moves the cache's expiry earlier if needed. */
  expireBy(expiresAt: number): void {
    if (this.#dependencies !== undefined && expiresAt < this.#dependencies.expiresAt)
      this.#dependencies.expiresAt = expiresAt;
  }

  dependOn(source: PolledSource | undefined): void {
    if (this.#dependencies !== undefined && source !== undefined)
      this.#dependencies.source = source;
  }

  get dependencies(): RouteDependencies | undefined {
    return this.#dependencies;
  }

  /** Undefined unless the statement has a cached route to this node. */
  dependenciesOf(analysis: StatementAnalysis, node: NodeId): RouteDependencies | undefined {
    return this.#routeOf(analysis)?.main === node ? this.#dependencies : undefined;
  }

  clear(): void {
    this.#first = undefined;
    this.#firstRoute = undefined;
    this.#others = undefined;
    this.#dependencies = undefined;
  }
}

/**
 * Route caches for sessions that have run only stateless reads, in transactions or not. Their state
 * is identical, so a client's first read is usually a cache hit.
 */
export class SharedRouteCaches {
  /** By database and load-balance node. */
  readonly #routes = new GenerationalCache<RouteCache[]>({ countMax: DATABASES_MAX });

  of(database: string, node: NodeId): RouteCache {
    let byNode = this.#routes.get(database);
    if (byNode === undefined) {
      byNode = [];
      this.#routes.set(database, byNode);
    }
    byNode[node] ??= new RouteCache(SHARED_COUNT_MAX);
    return byNode[node];
  }
}

/** Whether the same statement always gets the same route under these rules. */
export const allowsRouteCaching = (rules: RoutingRules): boolean =>
  !rules.statementLevel && !rules.tracksWrites && rules.primaryPatterns.length === 0;
