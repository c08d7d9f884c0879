/** Routes a session's stateless statements, using cached routes where possible. */

import type { Clock } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import { isDiverted } from "../../../core/reports/view/route_reasons.ts";
import type { FunctionName, StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { showsPrepared } from "../../../core/sql/analysis/session_objects.ts";
import type { SessionCatalog } from "../../catalog/lookups/session_catalog.ts";
import { takesDefaultIsolation } from "../../protocol/effects.ts";
import { primaryOf } from "../../routing/balance.ts";
import { type BlockKey, isolationIn } from "../../routing/block_key.ts";
import type { FunctionInfo } from "../../routing/catalog_lookups.ts";
import type { SessionFence, Visibility } from "../../routing/freshness.ts";
import type { Protocol } from "../../routing/route.ts";
import type { NodesRoute, Route } from "../../routing/routes.ts";
import type { RoutingRules } from "../../routing/rules.ts";
import type { RoutingSession } from "../../routing/session_routing.ts";
import type { CatalogQueries } from "./catalog_queries.ts";
import { PerReadNode } from "./per_read_node.ts";
import {
  allowsRouteCaching,
  areCurrent,
  ROUTE_TTL_MS,
  RouteCache,
  type RouteDependencies,
  type RoutingInputs,
  type SharedRouteCaches,
} from "./route_cache.ts";

/** The subset of `SessionRouter` used here. */
interface Router {
  readonly session: RoutingSession;
  readonly catalog: SessionCatalog;
  readonly lookups: CatalogQueries;
  readonly rules: RoutingRules;
  readonly fence: SessionFence | undefined;
  readonly hasFollowedCluster: boolean;
  readonly logsDecisions: boolean;
  lastRouted: StatementAnalysis | undefined;
  decide(analysis: StatementAnalysis, sql: string, protocol: Protocol): Route;
}

type Engine = RoutingInputs["engine"] & {
  readonly relcache: { readonly clock: Clock };
  readonly sharedRoutes?: SharedRouteCaches | undefined;
};

const hasNoSessionEffect = (answer: FunctionInfo | undefined): boolean =>
  answer?.sessionEffect === "nothing" &&
  !answer.mayLock &&
  !answer.mayRunDdl &&
  !answer.mayHideSettings &&
  !answer.mayCreateTemporary;

export class StatelessRoutes {
  readonly #router: Router;
  readonly #engine: Engine;
  #cache: RouteCache;
  #hasPrivateCache: boolean;
  #otherCaches: PerReadNode<RouteCache> | undefined;

  /** `shared`: the cache of all new sessions, used until this session's state changes. */
  constructor(router: Router, engine: Engine, shared: RouteCache | undefined) {
    this.#router = router;
    this.#engine = engine;
    this.#cache = shared ?? new RouteCache();
    this.#hasPrivateCache = shared === undefined;
  }

  /** The current cache dependencies; undefined if routes cannot be cached. */
  get #dependencies(): RoutingInputs | undefined {
    if (this.#router.session.isRetrying) return undefined;
    const { catalog, hasFollowedCluster, rules } = this.#router;
    if (!hasFollowedCluster || !allowsRouteCaching(rules)) return undefined;
    const { state: cluster } = this.#engine;
    const { database } = catalog;
    return { cluster, rules, generation: database.generation, engine: this.#engine, database };
  }

  /**
   * Like `SessionRouter.decide`, for a stateless statement. Caches the route outside a transaction.
   */
  decide(analysis: StatementAnalysis, sql: string, protocol: Protocol): Route {
    this.#router.lastRouted = analysis;
    if (this.#router.session.status !== "I")
      return this.#decideInTransaction(analysis, sql, protocol);
    const dependencies = this.#dependencies;
    if (dependencies === undefined) return this.#router.decide(analysis, sql, protocol);
    const now = this.#engine.relcache.clock();
    const cached = this.#cache.find(analysis, dependencies, now);
    if (cached !== undefined) {
      const visibility = this.#checkFreshness(analysis, cached);
      if (visibility === "fresh") return cached;
      if (typeof visibility === "object")
        return { kind: "lookup", lookups: [], freshness: visibility };
    }
    const { catalog, lookups } = this.#router;
    catalog.usedEntries.takeExpiry();
    const route = this.#router.decide(analysis, sql, protocol);
    if (cached !== undefined || route.kind !== "nodes") return route;
    const unfenced = this.#withoutFence(route);
    if (!this.#isCacheable(unfenced)) return route;
    if (lookups.areActive || showsPrepared(analysis.readTables)) return route;
    const until = Math.min(now + ROUTE_TTL_MS, catalog.usedEntries.takeExpiry());
    this.#cache.add(analysis, unfenced, dependencies, until);
    this.#cache.dependOn(catalog.usedEntries.takeSource());
    return route;
  }

  /**
   * Like `decide`, outside a transaction and without a freshness check. An uncached route is decided a
   * second time, so this returns undefined if caching is impossible or decisions are logged.
   */
  decideAndCache(analysis: StatementAnalysis, protocol: Protocol): NodesRoute | undefined {
    const dependencies = this.#dependencies;
    if (dependencies === undefined || this.#router.logsDecisions) return undefined;
    const route =
      this.#cache.find(analysis, dependencies, this.#engine.relcache.clock()) ??
      this.decide(analysis, "", protocol); // no rule reads the SQL while routes are cacheable
    return route.kind === "nodes" ? this.#withoutFence(route) : undefined;
  }

  /** The route before the WAL fence diverted it, which holds for later reads too. */
  #withoutFence(route: NodesRoute): NodesRoute {
    const { fence, rules, session } = this.#router;
    const node = session.loadBalanceNode;
    if (fence === undefined || node === undefined || !isDiverted(route.why)) return route;
    return rules.routes.one(node, "load_balanced");
  }

  #decideInTransaction(analysis: StatementAnalysis, sql: string, protocol: Protocol): Route {
    this.#router.catalog.usedEntries.takeExpiry();
    const route = this.#router.decide(analysis, sql, protocol);
    this.onDecided();
    return route;
  }

  /**
   * Expires cached routes with the catalog entries they used, since the fast path may reuse them.
   */
  onDecided(): void {
    const { catalog } = this.#router;
    this.#cache.expireBy(catalog.usedEntries.takeExpiry());
    this.#cache.dependOn(catalog.usedEntries.takeSource());
  }

  /**
   * Whether the catalogs show that these functions create no session state. Cached routes expire
   * with those entries.
   */
  areStateless(runs: readonly FunctionName[]): boolean {
    const { catalog } = this.#router;
    if (runs.length === 0) return true;
    if (catalog.hasTransactionEntries) return false;
    const areStateless = runs.every((called) => hasNoSessionEffect(catalog.function(called)));
    this.onDecided();
    return areStateless;
  }

  /**
   * The dependencies of the last in-transaction decision; undefined if it may be invalid in the
   * next transaction.
   */
  dependenciesInTransaction(
    analysis: StatementAnalysis,
    isOnStandby: boolean,
  ): RouteDependencies | undefined {
    const isSingleUse =
      this.#router.catalog.hasTransactionEntries || showsPrepared(analysis.readTables);
    return isOnStandby && isSingleUse ? undefined : this.currentDependencies;
  }

  /**
   * Whether this BEGIN would again give the isolation level of block key `next`. The cached default
   * must outlive the dependencies, since the fast path does not check its age.
   */
  mayReuseBegin(
    analysis: StatementAnalysis,
    next: BlockKey,
    dependencies: RouteDependencies,
  ): boolean {
    if (!takesDefaultIsolation(analysis)) return true;
    const { lookups, session } = this.#router;
    lookups.expireIsolation(dependencies.expiresAt);
    return session.defaultIsolation === isolationIn(next);
  }

  /** Whether a route that was cached under these dependencies is still valid. */
  mayReuseRoute(dependencies: RouteDependencies): boolean {
    const current = this.#dependencies;
    if (current === undefined || dependencies !== this.#cache.dependencies) return false;
    return this.#cache.validate(current, this.#engine.relcache.clock());
  }

  /** The dependencies of all cached routes. The object is replaced on every invalidation. */
  get currentDependencies(): RouteDependencies | undefined {
    const { dependencies } = this.#cache;
    return dependencies !== undefined && areCurrent(dependencies) ? dependencies : undefined;
  }

  /** Undefined unless the statement has a cached route to this node. */
  dependenciesOf(analysis: StatementAnalysis, node: NodeId): RouteDependencies | undefined {
    return this.#cache.dependenciesOf(analysis, node);
  }

  /** Whether the next such read may use the same node, subject to the WAL fence. */
  #isCacheable({ notBalanced }: NodesRoute): boolean {
    // Other sessions may have more function metadata, and the log must give the reason for every
    // unbalanced read.
    return notBalanced === undefined || (this.#hasPrivateCache && !this.#router.logsDecisions);
  }

  #checkFreshness(analysis: StatementAnalysis, { nodes, main }: NodesRoute): Visibility {
    if (nodes.length > 1 || main === primaryOf(this.#engine.state)) return "fresh";
    return this.#router.fence?.of(analysis, main) ?? "fresh";
  }

  switchReadNode(from: NodeId, to: NodeId): void {
    const { sharedRoutes } = this.#engine;
    if (!this.#hasPrivateCache && sharedRoutes !== undefined) {
      this.#cache = sharedRoutes.of(this.#router.session.database, to);
      return;
    }
    this.#otherCaches ??= new PerReadNode();
    this.#cache = this.#otherCaches.swap(this.#cache, from, to) ?? new RouteCache();
  }

  /** Frees the routes that no other session shares. */
  clearPrivate(): void {
    this.#otherCaches = undefined;
    if (this.#hasPrivateCache) this.#cache.clear();
  }

  /** Call when the session's state changes. */
  invalidate(): void {
    if (this.#hasPrivateCache) {
      this.clearPrivate();
      return;
    }
    this.#hasPrivateCache = true;
    this.#cache = new RouteCache();
  }
}
