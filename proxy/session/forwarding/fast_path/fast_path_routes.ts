/**
 * A client's fast-path routes, valid until their cache dependencies change. An application has
 * hundreds of statements but few routes, so each `routeKey` costs only a map entry.
 */

import type { NodeId } from "../../../../core/base/state.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { takesDefaultIsolation } from "../../../protocol/effects.ts";
import { type ByteSink, type NodeLink, nullSink } from "../../../protocol/pending_response.ts";
import type { BlockServer } from "../../../routing/block_key.ts";
import { type BlockKey, NO_TRANSACTION, serverIn } from "../../../routing/block_key.ts";
import type { RouteReason } from "../../../routing/routes.ts";
import type { StatementCounter } from "../../handler/ports.ts";
import { PerReadNode } from "../../router/per_read_node.ts";
import type { RouteDependencies } from "../../router/route_cache.ts";
import { FastPathCache, type FastPathRequest } from "./fast_path_cache.ts";
import type { PipelinedBegin } from "./pipelined_begin.ts";
import { LastRequest } from "./request_pattern.ts";

/** Maximum routed requests per block key. */
const COUNT_MAX = 512;
/**
 * Size limit of the Bind cache, in bytes. Entries retain their statements even after the client
 * closes them.
 */
const BINDS_SIZE_MAX = 512 * 1024;

/** Applications use few distinct BEGIN statements. */
const PIPELINED_BEGINS_MAX = 4;

/** Counts a request that sends two statements to one node. */
export class CounterPair implements StatementCounter {
  readonly #one: StatementCounter;
  readonly #other: StatementCounter;

  constructor(one: StatementCounter, other: StatementCounter) {
    this.#one = one;
    this.#other = other;
  }

  add(): void {
    this.#one.add();
    this.#other.add();
  }
}

/** A routing decision, and the block keys before and after the statement succeeds. */
export type Decision = {
  readonly link: NodeLink;
  readonly reason: RouteReason;
  readonly blockKey: BlockKey;
  readonly next: BlockKey;
  readonly dependencies: RouteDependencies;
};

export type DeliveryMode =
  | "alone"
  /** pgpool responds to this BEGIN. */
  | "deferred"
  /** The server gets the deferred BEGIN, then the request. */
  | "after_begin";

/** Undefined if the request cannot use the fast path, as when it moves its block or runs outside it. */
function modeOf({ blockKey, next }: Decision, isOnPrimary: boolean): DeliveryMode | undefined {
  const after = next === NO_TRANSACTION ? undefined : serverIn(next);
  if (blockKey === NO_TRANSACTION) return after === "none" ? "deferred" : "alone";
  const before = serverIn(blockKey);
  const isHere = (server: BlockServer) =>
    server !== "none" && (server === "primary") === isOnPrimary;
  if (before === "none") return after !== undefined && isHere(after) ? "after_begin" : undefined;
  return isHere(before) && isHere(after ?? before) ? "alone" : undefined;
}

/** The routes for one read node. All have the same cache dependencies. */
type RouteTable = {
  readonly routes: FastPathRoute[];
  readonly byBlockKey: (Map<FastPathRequest, FastPathRoute> | undefined)[];
};

const newTable = (): RouteTable => ({ routes: [], byBlockKey: [] });

/** Groups requests with the same routing decision and bookkeeping. Stores the last one. */
export class FastPathRoute extends LastRequest implements Decision {
  cached: FastPathRequest;
  readonly mode: DeliveryMode;
  readonly link: NodeLink;
  readonly isOnPrimary: boolean;
  readonly reason: RouteReason;
  readonly blockKey: BlockKey;
  readonly next: BlockKey;
  readonly dependencies: RouteDependencies;
  readonly table: RouteTable;
  /** The request for which the route was made. */
  readonly #first: FastPathRequest;
  /**
   * The fast-path epoch of the last validation. The next two fields are valid only in that epoch.
   */
  epoch = -1;
  node: ByteSink = nullSink;
  counter: StatementCounter | undefined;
  #successor: FastPathRoute | undefined;

  constructor(
    cached: FastPathRequest,
    decision: Decision,
    { mode, isOnPrimary }: Pick<FastPathRoute, "mode" | "isOnPrimary">,
    table: RouteTable,
  ) {
    super();
    const { link, reason, blockKey, next, dependencies } = decision;
    this.cached = cached;
    this.mode = mode;
    this.link = link;
    this.isOnPrimary = isOnPrimary;
    this.reason = reason;
    this.blockKey = blockKey;
    this.next = next;
    this.dependencies = dependencies;
    this.table = table;
    this.#first = cached;
  }

  /**
   * Predicts the next route, whose last request is compared first. Undefined if its requests vary,
   * since a failed comparison can cost as much as the lookup.
   */
  get successor(): FastPathRoute | undefined {
    return this.#successor?.isRepeated === false ? undefined : this.#successor;
  }
  set successor(route: FastPathRoute | undefined) {
    this.#successor = route;
  }

  isFor(cached: FastPathRequest, { link, reason, blockKey, next }: Decision): boolean {
    if (blockKey !== this.blockKey || next !== this.next || reason !== this.reason) return false;
    return link === this.link && areEquivalent(cached, this.#first);
  }
}

/**
 * Whether both requests need the same checks and counter, so that only the first must be recorded.
 * Only statements with tables refresh the view metadata (`ImplicitCode`).
 */
const areEquivalent = (one: FastPathRequest, other: FastPathRequest): boolean =>
  one.analysis.counter === other.analysis.counter &&
  (one.analysis.readTables.length === 0) === (other.analysis.readTables.length === 0) &&
  one.mayNameStatements === other.mayNameStatements &&
  takesDefaultIsolation(one.analysis) === takesDefaultIsolation(other.analysis);

const noPipelinedBegins: readonly PipelinedBegin[] = [];

export class FastPathRoutes {
  readonly #shared: FastPathCache;
  readonly #nodes: { readonly primaryLink: NodeLink };
  /** Created lazily. */
  #binds: FastPathCache | undefined;
  #pipelinedBegins: readonly PipelinedBegin[] = noPipelinedBegins;
  #table = newTable();
  #otherTables: PerReadNode<RouteTable> | undefined;

  constructor(shared: FastPathCache, nodes: { readonly primaryLink: NodeLink }) {
    this.#shared = shared;
    this.#nodes = nodes;
  }

  switchReadNode(from: NodeId, to: NodeId): void {
    this.#otherTables ??= new PerReadNode();
    this.#table = this.#otherTables.swap(this.#table, from, to) ?? newTable();
  }

  /** False for a route that was learned for another read node. */
  has(route: FastPathRoute): boolean {
    return route.table === this.#table;
  }

  get #tables(): readonly RouteTable[] {
    return [this.#table, ...(this.#otherTables?.values() ?? [])];
  }

  find(bytes: Uint8Array): FastPathRequest | undefined {
    return (bytes[0] === FRONTEND.Bind ? this.#binds : this.#shared)?.find(bytes);
  }

  /** `cached` was built from `bytes`, which start with a Bind. */
  addBind(cached: FastPathRequest, bytes: Uint8Array): void {
    this.#binds ??= new FastPathCache(BINDS_SIZE_MAX);
    if (!this.#binds.hasRoom(cached, bytes)) this.#clearBindRoutes();
    this.#binds.add(cached, bytes);
  }

  /** The cached BEGIN that these bytes start with, if more messages follow it. */
  findPipelinedBegin(bytes: Uint8Array): PipelinedBegin | undefined {
    for (const pipelined of this.#pipelinedBegins)
      if (pipelined.isPrefixOf(bytes)) return pipelined;
    return undefined;
  }

  /** Replaces the entry that matches `bytes`, or evicts the oldest. */
  addPipelinedBegin(pipelined: PipelinedBegin, bytes: Uint8Array): void {
    const others = this.#pipelinedBegins.filter((each) => !each.isPrefixOf(bytes));
    const kept = [pipelined, ...others.slice(0, PIPELINED_BEGINS_MAX - 1)];
    for (const each of this.#pipelinedBegins)
      if (!kept.includes(each))
        for (const { byBlockKey } of this.#tables) byBlockKey[NO_TRANSACTION]?.delete(each.cached);
    this.#pipelinedBegins = kept;
  }

  #clearBindRoutes(): void {
    for (const keyRoutes of this.#tables.flatMap(({ byBlockKey }) => byBlockKey)) {
      for (const cached of keyRoutes?.keys() ?? []) if (cached.named) keyRoutes?.delete(cached);
    }
  }

  of(cached: FastPathRequest, blockKey: BlockKey): FastPathRoute | undefined {
    return this.#table.byBlockKey[blockKey]?.get(cached.routeKey);
  }

  /** Whether a request with a route begins a transaction. */
  get hasBegin(): boolean {
    return this.#table.routes.some(
      ({ blockKey, next }) => blockKey === NO_TRANSACTION && next !== NO_TRANSACTION,
    );
  }

  /**
   * Returns undefined if the cache is full or the request cannot use the fast path. Evicts routes
   * with different dependencies.
   */
  store(cached: FastPathRequest, decision: Decision): FastPathRoute | undefined {
    // Another route may match the same bytes, since the client can reuse a statement name.
    for (const { routes } of this.#tables) for (const route of routes) route.successor = undefined;
    if (this.#table.routes[0]?.dependencies !== decision.dependencies) this.#table = newTable();
    const { byBlockKey } = this.#table;
    const keyRoutes = byBlockKey[decision.blockKey] ?? new Map<FastPathRequest, FastPathRoute>();
    if (keyRoutes.size >= COUNT_MAX) return undefined;
    const route = this.routeFor(cached, decision);
    if (route !== undefined) byBlockKey[decision.blockKey] = keyRoutes.set(cached.routeKey, route);
    return route;
  }

  /** Like `store`, for one request only. The dependencies must be those of the other routes. */
  routeFor(cached: FastPathRequest, decision: Decision): FastPathRoute | undefined {
    const { routes } = this.#table;
    for (const route of routes) if (route.isFor(cached, decision)) return route;
    const isOnPrimary = decision.link === this.#nodes.primaryLink;
    const mode = modeOf(decision, isOnPrimary);
    const route = mode && new FastPathRoute(cached, decision, { mode, isOnPrimary }, this.#table);
    if (route !== undefined) routes.push(route);
    return route;
  }
}
