/**
 * Caches the routes of stateless statements while their dependencies are unchanged. All routes
 * expire with the earliest catalog entry they used.
 */
import type { ClusterState, NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { NodesRoute } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";

/** The cache is cleared after this time to make room for other statements. */
export const ROUTE_LIFE_MS = 10_000;
/** Capacity of a session's private cache, and of the one shared by a database's new sessions. */
const OWN_COUNT_MAX = 256;
const SHARED_COUNT_MAX = 1000;
const DATABASES_MAX = 1000;

/** Routing inputs that all sessions share. */
export type RoutingFacts = {
  readonly cluster: ClusterState;
  readonly rules: RoutingRules;
  /** Incremented whenever the database's cached table metadata is invalidated. */
  readonly generation: number;
  /** Sources of the current values. `coarseNow` is the time of the engine's last tick. */
  readonly engine: { readonly state: ClusterState; readonly coarseNow: number };
  readonly database: { readonly generation: number };
};

/** The dependencies and expiry time of cached routes. */
export type RouteGrounds = RoutingFacts & { until: number };

/**
 * Whether the routes are still valid, assuming unchanged rules. Uses the coarse clock, so expiry
 * may be up to a second late.
 */
export const areCurrent = (grounds: RouteGrounds): boolean =>
  grounds.engine.state === grounds.cluster &&
  grounds.database.generation === grounds.generation &&
  grounds.engine.coarseNow < grounds.until;

export class RememberedRoutes {
  /** Stored inline: most idle sessions have one statement, and a Map would waste memory. */
  #first: StatementFacts | undefined;
  #firstRoute: NodesRoute | undefined;
  #others: Map<StatementFacts, NodesRoute> | undefined;
  #grounds: RouteGrounds | undefined;
  readonly #countMax: number;

  constructor(countMax = OWN_COUNT_MAX) {
    this.#countMax = countMax;
  }

  find(facts: StatementFacts, present: RoutingFacts, now: number): NodesRoute | undefined {
    return this.holdFor(present, now) ? this.#routeOf(facts) : undefined;
  }

  /** Returns whether there are valid routes, and clears stale ones. */
  holdFor({ cluster, rules, generation }: RoutingFacts, now: number): boolean {
    const grounds = this.#grounds;
    if (grounds === undefined) return false;
    const isSame =
      grounds.cluster === cluster && grounds.rules === rules && grounds.generation === generation;
    if (isSame && now < grounds.until) return true;
    this.forget();
    return false;
  }

  #routeOf(facts: StatementFacts): NodesRoute | undefined {
    return facts === this.#first ? this.#firstRoute : this.#others?.get(facts);
  }

  /** Call only after `find` has missed. The whole cache expires by `expiresAt`. */
  keep(facts: StatementFacts, route: NodesRoute, grounds: RoutingFacts, until: number): void {
    if (this.#grounds === undefined) {
      this.#first = facts;
      this.#firstRoute = route;
      this.#grounds = { ...grounds, until };
      return;
    }
    this.endBy(until);
    this.#others ??= new Map();
    if (this.#others.size < this.#countMax) this.#others.set(facts, route);
  }

  /** Moves the cache's expiry earlier if needed. */
  endBy(until: number): void {
    if (this.#grounds !== undefined && until < this.#grounds.until) this.#grounds.until = until;
  }

  get grounds(): RouteGrounds | undefined {
    return this.#grounds;
  }

  /** Undefined unless the statement has a cached route to this node. */
  groundsOf(facts: StatementFacts, node: NodeId): RouteGrounds | undefined {
    return this.#routeOf(facts)?.main === node ? this.#grounds : undefined;
  }

  forget(): void {
    this.#first = undefined;
    this.#firstRoute = undefined;
    this.#others = undefined;
    this.#grounds = undefined;
  }
}

/**
 * Route caches for sessions that have run only stateless reads, in transactions or not. Their state
 * is identical, so a client's first read is usually a cache hit.
 */
export class FirstRoutes {
  /** By database and load-balance node. */
  readonly #routes = new Map<string, RememberedRoutes[]>();

  of(database: string, node: NodeId): RememberedRoutes {
    let byNode = this.#routes.get(database);
    if (byNode === undefined) {
      if (this.#routes.size >= DATABASES_MAX) this.#routes.clear();
      byNode = [];
      this.#routes.set(database, byNode);
    }
    byNode[node] ??= new RememberedRoutes(SHARED_COUNT_MAX);
    return byNode[node];
  }
}

/** Whether the same statement always gets the same route under these rules. */
export const isSteady = (rules: RoutingRules): boolean =>
  !rules.statementLevel && !rules.tracksWrites && rules.primaryPatterns.length === 0;
