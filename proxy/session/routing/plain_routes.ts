/** Routes a session's stateless statements, using cached routes where possible. */

import type { Clock } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { FunctionName, StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { showsPrepared } from "../../../core/sql/analysis/session_objects.ts";
import type { SessionCatalog } from "../../cache/session_catalog.ts";
import type { FunctionAnswer } from "../../routing/catalog_lookups.ts";
import type { Freshness } from "../../routing/freshness.ts";
import type { Protocol } from "../../routing/route.ts";
import type { NodesRoute, Route } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import type { RoutingSession } from "../../routing/session_routing.ts";
import { isolationIn, type Stage } from "../../routing/stage.ts";
import { takesDefaultIsolation } from "../protocol/effects.ts";
import type { CatalogQuestions } from "./catalog_questions.ts";
import {
  areCurrent,
  isSteady,
  RememberedRoutes,
  ROUTE_LIFE_MS,
  type RouteGrounds,
  type RoutingFacts,
} from "./remembered_routes.ts";

/** The subset of `SessionRouter` used here. */
interface Router {
  readonly session: RoutingSession;
  readonly catalog: SessionCatalog;
  readonly questions: CatalogQuestions;
  readonly rules: RoutingRules;
  readonly freshness: Freshness | undefined;
  readonly hasFollowedCluster: boolean;
  readonly logsDecisions: boolean;
  decide(facts: StatementFacts, sql: string, protocol: Protocol): Route;
}

type Engine = RoutingFacts["engine"] & { readonly relcache: { readonly clock: Clock } };

const leavesNothing = (answer: FunctionAnswer | undefined): boolean =>
  answer?.leaves === "nothing" &&
  !answer.mayLock &&
  !answer.mayRunDdl &&
  !answer.mayHideSettings &&
  !answer.mayCreateTemporary;

export class PlainRoutes {
  readonly #router: Router;
  readonly #engine: Engine;
  #remembered: RememberedRoutes;
  #remembersAlone: boolean;

  /** `shared`: the cache of all new sessions, used until this session's state changes. */
  constructor(router: Router, engine: Engine, common: RememberedRoutes | undefined) {
    this.#router = router;
    this.#engine = engine;
    this.#remembered = common ?? new RememberedRoutes();
    this.#remembersAlone = common === undefined;
  }

  /** The current cache dependencies; undefined if routes cannot be cached. */
  get #grounds(): RoutingFacts | undefined {
    const { catalog, freshness, hasFollowedCluster, rules } = this.#router;
    if (!hasFollowedCluster || !isSteady(rules) || freshness?.alwaysAsks) return undefined;
    const { state: cluster } = this.#engine;
    const { database } = catalog;
    return { cluster, rules, generation: database.generation, engine: this.#engine, database };
  }

  /**
   * Like `SessionRouter.decide`, for a stateless statement. Caches the route outside a transaction.
   */
  decide(facts: StatementFacts, sql: string, protocol: Protocol): Route {
    if (this.#router.session.status !== "I") return this.#decideInTransaction(facts, sql, protocol);
    const grounds = this.#grounds;
    if (grounds === undefined) return this.#router.decide(facts, sql, protocol);
    const now = this.#engine.relcache.clock();
    const known = this.#remembered.find(facts, grounds, now);
    if (known !== undefined) {
      const shown = this.#isShown(facts, known);
      if (shown === "shown") return known;
      if (shown !== "missing") return { kind: "ask", questions: [], freshness: shown };
    }
    const { catalog, questions } = this.#router;
    catalog.takeExpiry();
    const route = this.#router.decide(facts, sql, protocol);
    if (known !== undefined || route.kind !== "nodes" || !this.#isUsual(route)) return route;
    if (questions.areOpen || showsPrepared(facts.readTables)) return route;
    const until = Math.min(now + ROUTE_LIFE_MS, catalog.takeExpiry());
    this.#remembered.keep(facts, route, grounds, until);
    return route;
  }

  /**
   * Like `decide`, outside a transaction and without `freshness`. An uncached route is decided a
   * second time, so this returns undefined if caching is impossible or decisions are logged.
   */
  decideToRemember(facts: StatementFacts, protocol: Protocol): NodesRoute | undefined {
    if (this.#grounds === undefined || this.#router.logsDecisions) return undefined;
    const route = this.decide(facts, "", protocol); // no rule reads the SQL while routes are cacheable
    return route.kind === "nodes" ? route : undefined;
  }

  /**
   * The statement may be routed again before it is sent, so only `SessionRouter.onStatelessSent`
   * records its snapshot.
   */
  #decideInTransaction(facts: StatementFacts, sql: string, protocol: Protocol): Route {
    const { catalog, session } = this.#router;
    const { snapshotNode } = session;
    catalog.takeExpiry();
    const route = this.#router.decide(facts, sql, protocol);
    this.noteDecided();
    session.snapshotNode = snapshotNode;
    return route;
  }

  /**
   * Expires cached routes with the catalog entries they used, since the fast path may reuse them.
   */
  noteDecided(): void {
    this.#remembered.endBy(this.#router.catalog.takeExpiry());
  }

  /**
   * Whether the catalogs show that these functions create no session state. Cached routes expire
   * with those entries.
   */
  areHarmless(runs: readonly FunctionName[]): boolean {
    const { catalog } = this.#router;
    if (runs.length === 0) return true;
    if (catalog.hasFactsOfTransaction) return false;
    const areHarmless = runs.every((called) => leavesNothing(catalog.function(called)));
    this.noteDecided();
    return areHarmless;
  }

  /**
   * The dependencies of the last in-transaction decision; undefined if it may be invalid in the
   * next transaction.
   */
  groundsInTransaction(facts: StatementFacts, isOnStandby: boolean): RouteGrounds | undefined {
    const isOnce = this.#router.catalog.hasFactsOfTransaction || showsPrepared(facts.readTables);
    return isOnStandby && isOnce ? undefined : this.currentGrounds;
  }

  /**
   * Whether this BEGIN would again give the isolation level of stage `next`. The cached default
   * must outlive the dependencies, since the fast path does not check its age.
   */
  mayBeginAgain(facts: StatementFacts, next: Stage, grounds: RouteGrounds): boolean {
    if (!takesDefaultIsolation(facts)) return true;
    const { questions, session } = this.#router;
    questions.doubtIsolation(grounds.until);
    return session.defaultIsolation === isolationIn(next);
  }

  /**
   * The node of the statement's cached route; undefined if `decide` would need to route it or run a
   * lookup.
   */
  knownNode(facts: StatementFacts): NodeId | undefined {
    const grounds = this.#grounds;
    if (grounds === undefined) return undefined;
    const known = this.#remembered.find(facts, grounds, this.#engine.relcache.clock());
    const node = known?.nodes.length === 1 ? known.nodes[0] : undefined;
    if (node === undefined || this.#router.freshness?.shows(facts, node) === false)
      return undefined;
    return node;
  }

  /** Whether the route to this node, cached under these dependencies, is still valid. */
  mayRouteAgain(facts: StatementFacts, node: NodeId, grounds: RouteGrounds): boolean {
    const present = this.#grounds;
    if (present === undefined || grounds !== this.#remembered.grounds) return false;
    const isCurrent = this.#remembered.holdFor(present, this.#engine.relcache.clock());
    return isCurrent && this.#router.freshness?.shows(facts, node) !== false;
  }

  /** The dependencies of all cached routes. The object is replaced on every invalidation. */
  get currentGrounds(): RouteGrounds | undefined {
    const { grounds } = this.#remembered;
    return grounds !== undefined && areCurrent(grounds) ? grounds : undefined;
  }

  /** Undefined unless the statement has a cached route to this node. */
  groundsOf(facts: StatementFacts, node: NodeId): RouteGrounds | undefined {
    return this.#remembered.groundsOf(facts, node);
  }

  /** Whether the next such read may use the same node, subject to the freshness check. */
  #isUsual({ notBalanced, why, nodes }: NodesRoute): boolean {
    if (this.#router.freshness === undefined) {
      // Other sessions may have more function metadata, and the log must give the reason for every
      // unbalanced read.
      return notBalanced === undefined || (this.#remembersAlone && !this.#router.logsDecisions);
    }
    return why === "load_balanced" && nodes[0] !== this.#engine.state.primary;
  }

  #isShown(facts: StatementFacts, { nodes: [node] }: NodesRoute): ReturnType<Freshness["of"]> {
    const { freshness } = this.#router;
    return freshness === undefined || node === undefined ? "shown" : freshness.of(facts, node);
  }

  /** Frees the routes that no other session shares. */
  forgetOwn(): void {
    if (this.#remembersAlone) this.#remembered.forget();
  }

  /** Call when the session's state changes. */
  forget(): void {
    if (this.#remembersAlone) {
      this.#remembered.forget();
      return;
    }
    this.#remembersAlone = true;
    this.#remembered = new RememberedRoutes();
  }
}
