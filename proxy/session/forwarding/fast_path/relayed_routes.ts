/**
 * Where the known requests of one client go, while the grounds of its routes stay the same. A program has hundreds of
 * statements, but they take few routes. So a statement costs the client only an entry in a map.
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

/** The most requests with a route in one stage. */
const COUNT_MAX = 512;
/** The size of the table of Binds, in bytes. These requests keep their statements in memory, also when the client has closed these. */
const BINDS_SIZE_MAX = 512 * 1024;

/** A program begins its transactions in few ways. */
const OPENINGS_MAX = 4;

export interface RepetitionCounter {
  add(): void;
}

/** Counts a request of which a node gets two statements, or two nodes one. */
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

/** What the session has decided for a request. */
export type Decision = Routed & { readonly why: RouteReason; readonly grounds: RouteGrounds };

/** The requests for which the session has decided the same, and notes the same. It keeps the last one. */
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
  /** The period of the relay in which this route was last checked. The next two fields hold only in that period. */
  period = -1;
  node: ByteSink = nobody;
  counter: RepetitionCounter | undefined;
  /** The route that has followed this one last time. Its last request is compared first. */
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
 * Whether the session checks and notes the same for both requests, so that it need only hear of the first. They have one
 * counter. And only a statement with tables makes pgpool renew what it knows of the views (`HiddenCode`).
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
  /** Is created with the first request that begins with a Bind. */
  #binds: KnownRequests | undefined;
  #openings: readonly Opening[] = noOpenings;
  /** All routes have the same grounds. */
  #routes: RelayedRoute[] = [];
  #byStage: (Map<KnownRequest, RelayedRoute> | undefined)[] = [];

  constructor(common: KnownRequests, nodes: Nodes) {
    this.#common = common;
    this.#nodes = nodes;
  }

  find(bytes: Uint8Array): KnownRequest | undefined {
    return (bytes[0] === FRONTEND.Bind ? this.#binds : this.#common)?.find(bytes);
  }

  /** `known` was made of these bytes, which begin with a Bind. */
  addBind(known: KnownRequest, bytes: Uint8Array): void {
    this.#binds ??= new KnownRequests(BINDS_SIZE_MAX);
    if (!this.#binds.hasRoom(known, bytes)) this.#forgetRoutesOfBinds();
    this.#binds.add(known, bytes);
  }

  /** The known BEGIN in front of other messages in these bytes. */
  openingIn(bytes: Uint8Array): Opening | undefined {
    for (const opening of this.#openings) if (opening.isAt(bytes)) return opening;
    return undefined;
  }

  /** The opening replaces the one that `openingIn` finds in these bytes, or the oldest one. */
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

  /** Returns undefined when there is no room, or when the request cannot be relayed. Routes with other grounds are forgotten. */
  keep(known: KnownRequest, decision: Decision): RelayedRoute | undefined {
    // The last request of another route may have the same bytes, as the client can give a name to another statement.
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
