/**
 * Remembers the routes of a session's plain statements. A statement takes the same route again while nothing
 * has changed on which the decision depends. All routes end when the first of their facts from the catalogs
 * expires.
 */
import type { ClusterState, NodeId } from "../../../core/base/state.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { NodesRoute } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";

/** All routes are forgotten after this time, so that those of other statements find room. */
export const ROUTE_LIFE_MS = 10_000;
/** The most routes of one session, and of all new sessions of a database together. */
const OWN_COUNT_MAX = 256;
const SHARED_COUNT_MAX = 1000;
const DATABASES_MAX = 1000;

/** The facts for routing that all sessions share. */
export type RoutingFacts = {
  readonly cluster: ClusterState;
  readonly rules: RoutingRules;
  /** Grows each time the known facts about the database's tables become invalid. */
  readonly generation: number;
  /** Where the present values are. `coarseNow` is the time of the engine's last tick. */
  readonly engine: { readonly state: ClusterState; readonly coarseNow: number };
  readonly database: { readonly generation: number };
};

/** What remembered routes depend on, and when they end. */
export type RouteGrounds = RoutingFacts & { until: number };

/**
 * Whether the routes still hold for a session whose rules are the same. This uses the time of the engine's last
 * tick, so a route may end up to a second late.
 */
export const areCurrent = (grounds: RouteGrounds): boolean =>
  grounds.engine.state === grounds.cluster &&
  grounds.database.generation === grounds.generation &&
  grounds.engine.coarseNow < grounds.until;

export class RememberedRoutes {
  /** The first statement. Most idle sessions have one, for which a Map would take much memory. */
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

  /** Whether there are routes that still hold. Otherwise they are forgotten. */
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

  /** May only be called when `find` has found nothing. No route is remembered beyond `until`. */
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

  /** No route is remembered beyond this time. */
  endBy(until: number): void {
    if (this.#grounds !== undefined && until < this.#grounds.until) this.#grounds.until = until;
  }

  get grounds(): RouteGrounds | undefined {
    return this.#grounds;
  }

  /** Undefined unless the remembered route of such a statement leads to this node. */
  groundsOf(facts: StatementFacts, node: NodeId): RouteGrounds | undefined {
    return this.#routeOf(facts)?.main === node ? this.#grounds : undefined;
  }

  /** The state of the session has changed. */
  forget(): void {
    this.#first = undefined;
    this.#firstRoute = undefined;
    this.#others = undefined;
    this.#grounds = undefined;
  }
}

/**
 * The routes of sessions that have run nothing but plain reads and transactions of them. They are in the same
 * state, so that the first read of a client mostly needs no new decision.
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

/** Whether routing would decide the same for the same statement again. */
export const isSteady = (rules: RoutingRules): boolean =>
  !rules.statementLevel && !rules.tracksWrites && rules.primaryPatterns.length === 0;
