/** Routes the plain statements of one session, by remembered routes where that is possible. */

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

/** The `SessionRouter`, as far as this class needs it. */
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

  /** `common`: the routes of all new sessions, which this one uses until its state changes. */
  constructor(router: Router, engine: Engine, common: RememberedRoutes | undefined) {
    this.#router = router;
    this.#engine = engine;
    this.#remembered = common ?? new RememberedRoutes();
    this.#remembersAlone = common === undefined;
  }

  /** What the routes of plain statements depend on; undefined when none may be remembered. */
  get #grounds(): RoutingFacts | undefined {
    const { catalog, freshness, hasFollowedCluster, rules } = this.#router;
    if (!hasFollowedCluster || !isSteady(rules) || freshness?.alwaysAsks) return undefined;
    const { state: cluster } = this.#engine;
    const { database } = catalog;
    return { cluster, rules, generation: database.generation, engine: this.#engine, database };
  }

  /** Like `SessionRouter.decide`, for a plain statement. Its route is remembered outside of a transaction. */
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
   * Like `decide`, outside of a transaction and without `freshness`. When the route is not remembered, the session
   * decides a second time. So this returns undefined at once when no route can be remembered, or when each decision is logged.
   */
  decideToRemember(facts: StatementFacts, protocol: Protocol): NodesRoute | undefined {
    if (this.#grounds === undefined || this.#router.logsDecisions) return undefined;
    const route = this.decide(facts, "", protocol); // no rule reads the text while routes are remembered
    return route.kind === "nodes" ? route : undefined;
  }

  /** The statement may be decided again before it is sent. So only `SessionRouter.notePlainSent` records its snapshot. */
  #decideInTransaction(facts: StatementFacts, sql: string, protocol: Protocol): Route {
    const { catalog, session } = this.#router;
    const { snapshotNode } = session;
    catalog.takeExpiry();
    const route = this.#router.decide(facts, sql, protocol);
    this.noteDecided();
    session.snapshotNode = snapshotNode;
    return route;
  }

  /** A route in a transaction may be relayed, so the grounds end with the facts that were used for it. */
  noteDecided(): void {
    this.#remembered.endBy(this.#router.catalog.takeExpiry());
  }

  /** Whether the catalogs show that these functions leave nothing in the session. The grounds end with that knowledge. */
  areHarmless(runs: readonly FunctionName[]): boolean {
    const { catalog } = this.#router;
    if (runs.length === 0) return true;
    if (catalog.hasFactsOfTransaction) return false;
    const areHarmless = runs.every((called) => leavesNothing(catalog.function(called)));
    this.noteDecided();
    return areHarmless;
  }

  /** What the last decision in a transaction depends on; undefined when it may not hold in the next transaction. */
  groundsInTransaction(facts: StatementFacts, isOnStandby: boolean): RouteGrounds | undefined {
    const isOnce = this.#router.catalog.hasFactsOfTransaction || showsPrepared(facts.readTables);
    return isOnStandby && isOnce ? undefined : this.currentGrounds;
  }

  /**
   * Whether this BEGIN would lead to the isolation level of the stage `next` again. The session's default must be
   * valid as long as the grounds, since a relayed BEGIN does not check its age.
   */
  mayBeginAgain(facts: StatementFacts, next: Stage, grounds: RouteGrounds): boolean {
    if (!takesDefaultIsolation(facts)) return true;
    const { questions, session } = this.#router;
    questions.doubtIsolation(grounds.until);
    return session.defaultIsolation === isolationIn(next);
  }

  /** The node to which `decide` would send such a statement again; undefined when it would decide or ask. */
  knownNode(facts: StatementFacts): NodeId | undefined {
    const grounds = this.#grounds;
    if (grounds === undefined) return undefined;
    const known = this.#remembered.find(facts, grounds, this.#engine.relcache.clock());
    const node = known?.nodes.length === 1 ? known.nodes[0] : undefined;
    if (node === undefined || this.#router.freshness?.shows(facts, node) === false)
      return undefined;
    return node;
  }

  /** Whether `decide` would send such a statement to this node again, as it has done on these grounds. */
  mayRouteAgain(facts: StatementFacts, node: NodeId, grounds: RouteGrounds): boolean {
    const present = this.#grounds;
    if (present === undefined || grounds !== this.#remembered.grounds) return false;
    const isCurrent = this.#remembered.holdFor(present, this.#engine.relcache.clock());
    return isCurrent && this.#router.freshness?.shows(facts, node) !== false;
  }

  /** What all remembered routes depend on. It is another object after each change. */
  get currentGrounds(): RouteGrounds | undefined {
    const { grounds } = this.#remembered;
    return grounds !== undefined && areCurrent(grounds) ? grounds : undefined;
  }

  /** What the remembered route of such a statement depends on; undefined when it has none, or one to another node. */
  groundsOf(facts: StatementFacts, node: NodeId): RouteGrounds | undefined {
    return this.#remembered.groundsOf(facts, node);
  }

  /**
   * Whether the next read of this kind may go to the same node, if that has all changes that the read must
   * see.
   */
  #isUsual({ notBalanced, why, nodes }: NodesRoute): boolean {
    if (this.#router.freshness === undefined) {
      // Other sessions may know more of a function, and the log tells why each read is not balanced.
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

  /** The state of this session has changed. */
  forget(): void {
    if (this.#remembersAlone) {
      this.#remembered.forget();
      return;
    }
    this.#remembersAlone = true;
    this.#remembered = new RememberedRoutes();
  }
}
