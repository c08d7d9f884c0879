/**
 * A client's fast-path routes, valid until their cache dependencies change. An application has
 * hundreds of statements but few routes, so each statement costs only a map entry.
 */
import { FRONTEND } from "../../../../core/wire/codes.ts";
import type { RouteReason } from "../../../routing/routes.ts";
import { OUTSIDE, type Role, type Stage } from "../../../routing/stage.ts";
import { type ByteSink, type NodeLink, nobody } from "../../protocol/due_response.ts";
import { takesDefaultIsolation } from "../../protocol/effects.ts";
import type { RouteGrounds } from "../../routing/remembered_routes.ts";
import { type Delivery, deliveryOf, type Nodes, type Routed, type Way } from "./delivery.ts";
import { type KnownRequest, KnownRequests } from "./known_requests.ts";
import type { Opening } from "./opening.ts";
import { LastRequest } from "./request_pattern.ts";

/** Maximum routed requests per stage. */
const COUNT_MAX = 512;
/**
 * Size limit of the Bind cache, in bytes. Entries retain their statements even after the client
 * closes them.
 */
const BINDS_SIZE_MAX = 512 * 1024;

/** Applications use few distinct BEGIN statements. */
const OPENINGS_MAX = 4;

export interface RepetitionCounter {
  add(): void;
}

/** Counts a request that sends two statements to one node, or one statement to two nodes. */
export class TwoCounters implements RepetitionCounter {
  readonly #one: RepetitionCounter;
  readonly #other: RepetitionCounter;

  constructor(one: RepetitionCounter, other: RepetitionCounter) {
    this.#one = one;
    this.#other = other;
  }

  add(): void {
    this.#one.add();
    this.#other.add();
  }
}

/** A routing decision. */
export type Decision = Routed & { readonly why: RouteReason; readonly grounds: RouteGrounds };

/** Groups requests with the same routing decision and bookkeeping. Stores the last one. */
export class RelayedRoute extends LastRequest implements Decision, Delivery {
  known: KnownRequest;
  readonly way: Way;
  readonly link: NodeLink;
  readonly role: Role;
  readonly other: NodeLink | undefined;
  readonly links: readonly NodeLink[];
  readonly why: RouteReason;
  readonly stage: Stage;
  readonly next: Stage;
  readonly grounds: RouteGrounds;
  /** The request for which the route was made. */
  readonly #first: KnownRequest;
  /**
   * The fast-path epoch of the last validation. The next two fields are valid only in that epoch.
   */
  period = -1;
  node: ByteSink = nobody;
  counter: RepetitionCounter | undefined;
  /** Predicts the next route: its last request is compared first. */
  successor: RelayedRoute | undefined;

  constructor(known: KnownRequest, decision: Decision, { way, link, role, other }: Delivery) {
    super();
    const { links, why, stage, next, grounds } = decision;
    this.known = known;
    this.way = way;
    this.link = link;
    this.role = role;
    this.other = other;
    this.links = links;
    this.why = why;
    this.stage = stage;
    this.next = next;
    this.grounds = grounds;
    this.#first = known;
  }

  isFor(known: KnownRequest, { links, why, stage, next }: Decision): boolean {
    if (stage !== this.stage || next !== this.next || why !== this.why) return false;
    const isSame =
      links.length === this.links.length && links.every((link, at) => link === this.links[at]);
    return isSame && areAlike(known, this.#first);
  }
}

/**
 * Whether both requests need the same checks and counter, so that only the first must be recorded.
 * Only statements with tables refresh the view metadata (`HiddenCode`).
 */
const areAlike = (one: KnownRequest, other: KnownRequest): boolean =>
  one.facts.counter === other.facts.counter &&
  (one.facts.readTables.length === 0) === (other.facts.readTables.length === 0) &&
  one.mayNameStatements === other.mayNameStatements &&
  takesDefaultIsolation(one.facts) === takesDefaultIsolation(other.facts);

const noOpenings: readonly Opening[] = [];

export class RelayedRoutes {
  readonly #common: KnownRequests;
  readonly #nodes: Nodes;
  /** Created lazily. */
  #binds: KnownRequests | undefined;
  #openings: readonly Opening[] = noOpenings;
  /** All routes have the same cache dependencies. */
  #routes: RelayedRoute[] = [];
  #byStage: (Map<KnownRequest, RelayedRoute> | undefined)[] = [];

  constructor(common: KnownRequests, nodes: Nodes) {
    this.#common = common;
    this.#nodes = nodes;
  }

  find(bytes: Uint8Array): KnownRequest | undefined {
    return (bytes[0] === FRONTEND.Bind ? this.#binds : this.#common)?.find(bytes);
  }

  /** `cached` was built from `bytes`, which start with a Bind. */
  addBind(known: KnownRequest, bytes: Uint8Array): void {
    this.#binds ??= new KnownRequests(BINDS_SIZE_MAX);
    if (!this.#binds.hasRoom(known, bytes)) this.#forgetRoutesOfBinds();
    this.#binds.add(known, bytes);
  }

  /** The cached BEGIN that these bytes start with, if more messages follow it. */
  openingIn(bytes: Uint8Array): Opening | undefined {
    for (const opening of this.#openings) if (opening.isAt(bytes)) return opening;
    return undefined;
  }

  /** Replaces the entry that matches `bytes`, or evicts the oldest. */
  addOpening(opening: Opening, bytes: Uint8Array): void {
    const others = this.#openings.filter((each) => !each.isAt(bytes));
    const kept = [opening, ...others.slice(0, OPENINGS_MAX - 1)];
    for (const each of this.#openings)
      if (!kept.includes(each)) this.#byStage[OUTSIDE]?.delete(each.known);
    this.#openings = kept;
  }

  #forgetRoutesOfBinds(): void {
    for (const ofStage of this.#byStage) {
      for (const known of ofStage?.keys() ?? []) if (known.named) ofStage?.delete(known);
    }
  }

  of(known: KnownRequest, stage: Stage): RelayedRoute | undefined {
    return this.#byStage[stage]?.get(known);
  }

  /** Whether a request with a route begins a transaction. */
  get beginTransactions(): boolean {
    return this.#routes.some(({ stage, next }) => stage === OUTSIDE && next !== OUTSIDE);
  }

  /**
   * Returns undefined if the cache is full or the request cannot use the fast path. Evicts routes
   * with different dependencies.
   */
  keep(known: KnownRequest, decision: Decision): RelayedRoute | undefined {
    // Another route may match the same bytes, since the client can reuse a statement name.
    for (const route of this.#routes) route.successor = undefined;
    if (this.#routes[0]?.grounds !== decision.grounds) {
      this.#routes = [];
      this.#byStage = [];
    }
    const ofStage = this.#byStage[decision.stage] ?? new Map<KnownRequest, RelayedRoute>();
    if (ofStage.size >= COUNT_MAX) return undefined;
    let route = this.#routes.find((each) => each.isFor(known, decision));
    if (route === undefined) {
      const delivery = deliveryOf(known.facts, decision, this.#nodes);
      if (delivery === undefined) return undefined;
      route = new RelayedRoute(known, decision, delivery);
      this.#routes.push(route);
    }
    this.#byStage[decision.stage] = ofStage.set(known, route);
    return route;
  }
}
