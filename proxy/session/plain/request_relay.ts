/**
 * Passes known requests to their node, and the usual answers to the client, while the rest of the session hears of
 * neither. A plain statement that has run before leaves the session as it was, apart from its unnamed statement.
 * So does a whole transaction of such statements. Before the session does anything else it calls `catchUp`, which
 * records the unnamed statement, the statements of the open transaction, and the request that is under way.
 *
 * The time of a query is mostly spent waiting for memory, as other programs fill the processor's caches
 * between two queries. A request uses some five objects of its client here, and thirty in the general way.
 */
import { OUTSIDE, type Stage } from "../../routing/stage.ts";
import { type ByteSink, IDLE, IN_TRANSACTION, type NodeLink } from "../due_response.ts";
import { areCurrent } from "../routing/remembered_routes.ts";
import { KNOWN_SIZE_MAX, type KnownRequest } from "./known_requests.ts";
import type { RelayedRoute, RelayedRoutes, RepetitionCounter } from "./relayed_routes.ts";
import { RelayedTransaction } from "./relayed_transaction.ts";
import { isUsualAnswer } from "./usual_answer.ts";

/** The rest of the session. */
export interface RelayHost {
  /** Decides on a read outside of a transaction. Returns undefined when the session must read the request itself. */
  routeRead(known: KnownRequest, request: Uint8Array): RelayedRoute | undefined;
  /** Whether the session would still send the requests of this route there. `known` is the next one. */
  mayTake(known: KnownRequest, route: RelayedRoute): boolean;
  /** Whether the name in this Bind still stands for the same statement, which the node may have. */
  mayBind(known: KnownRequest, route: RelayedRoute): boolean;
  /** Whether the session has a connection to the node. Otherwise it waits for one from now on. */
  hold(route: RelayedRoute): boolean;
  /** Whether the connection that the session has now has the shared statement, with the same columns. */
  hasShared(known: KnownRequest, route: RelayedRoute): boolean;
  /** The last request of the route is about to be sent. Returns what counts the next ones, unless each must be told here. */
  note(route: RelayedRoute, request: Uint8Array): RepetitionCounter | undefined;
  /** The last request of the route is about to be sent, and may leave something on a shared connection. It is otherwise only counted. */
  noteShared(route: RelayedRoute): void;
  /** The last request of the route was sent to its node last, and was only counted. */
  noteLast(route: RelayedRoute): void;
  /** This request was the last to replace the unnamed statement. `isOver`: its transaction has ended. */
  replaceUnnamed(known: KnownRequest, route: RelayedRoute, isOver: boolean): void;
  /** Such a request has succeeded in the open transaction, on the node of this route. */
  ran(known: KnownRequest, route: RelayedRoute): void;
  /** This request waits for a connection, and is to be read again when there is one. */
  stall(request: Uint8Array): void;
  /** The last request of the route was sent, and its answer is due. */
  expect(route: RelayedRoute): void;
  /** The node or the client accepts bytes more slowly than they come. */
  slowDown(who: "node" | "client"): void;
}

type HiddenCode = { readonly mayReadsLeave: boolean };

type State =
  /** Something else has happened in the session, which must be asked before the next request. */
  | "unchecked"
  | "idle"
  /** The request waits for a shared connection. */
  | "waiting"
  | "sent";

export class RequestRelay {
  #state: State = "unchecked";
  /** Numbers the times in which requests bypass the session. Each begins outside of a transaction. */
  #period = 0;
  /** The stage after the last answer. */
  #stage: Stage = OUTSIDE;
  /** The route of the request that has come last. */
  #last: RelayedRoute | undefined;
  /** Copies of two fields of the route that was taken last, so that an answer need not load the route. */
  #link: NodeLink | undefined;
  #next: Stage = OUTSIDE;
  /** The last route in this period to another node. */
  #elsewhere: RelayedRoute | undefined;
  /** The last request in this period that has replaced the unnamed statement, and its route. */
  #unnamed: KnownRequest | undefined;
  #unnamedRoute: RelayedRoute | undefined;
  /** Is created with the first transaction. */
  #transaction: RelayedTransaction | undefined;
  readonly #client: ByteSink;
  /** Undefined unless the connections are shared. */
  readonly #hiddenCode: HiddenCode | undefined;
  /** The session knows what its client has read, so it must hear of each read and answer. */
  readonly #reportsEachRead: boolean;
  readonly #host: RelayHost;
  readonly routes: RelayedRoutes;

  constructor(options: {
    readonly host: RelayHost;
    readonly routes: RelayedRoutes;
    readonly client: ByteSink;
    readonly hiddenCode: HiddenCode | undefined;
    readonly reportsEachRead: boolean;
  }) {
    this.#host = options.host;
    this.routes = options.routes;
    this.#client = options.client;
    this.#hiddenCode = options.hiddenCode;
    this.#reportsEachRead = options.reportsEachRead;
  }

  /** Whether nothing but such requests has happened since the last check. */
  get bypassesSession(): boolean {
    return this.#state !== "unchecked";
  }

  /** Whether the last request has its answer, and nothing else has happened. */
  get isIdle(): boolean {
    return this.#state === "idle";
  }

  /** Whether a transaction is open of which the session has not heard. */
  get inTransaction(): boolean {
    return this.#stage !== OUTSIDE;
  }

  /** Returns false when the session must read these bytes. */
  fromClient(bytes: Uint8Array): boolean {
    const state = this.#state;
    if (state === "waiting" || state === "sent" || bytes.length > KNOWN_SIZE_MAX) return false;
    const last = this.#last;
    const expected = last?.successor;
    const isExpected = expected?.stage === this.#stage && expected.known.matches(bytes);
    const known = isExpected ? expected.known : this.routes.find(bytes);
    if (known === undefined) return false;
    let route = isExpected ? expected : this.routes.of(known, this.#stage);
    if (route === undefined || !this.#isValid(known, route)) route = this.#newRoute(known, bytes);
    if (route === undefined || !this.#relay(known, route, bytes)) return false;
    if (last !== undefined) last.successor = route;
    return true;
  }

  #newRoute(known: KnownRequest, bytes: Uint8Array): RelayedRoute | undefined {
    if (!known.isRead || this.#stage !== OUTSIDE) return undefined;
    const route = this.#host.routeRead(known, bytes);
    return route !== undefined && this.#isValid(known, route) ? route : undefined;
  }

  #relay(known: KnownRequest, route: RelayedRoute, bytes: Uint8Array): boolean {
    const isHeld = this.#hiddenCode === undefined || this.#hold(route);
    if (isHeld && !this.#hasStatement(known, route)) return false;
    if (this.#state === "idle" && route.link !== this.#link) this.#elsewhere = this.#last;
    this.#keep(known, route, bytes);
    if (isHeld) this.#send(route, bytes);
    else this.#state = "waiting";
    if (this.#reportsEachRead) this.catchUp();
    return true;
  }

  #keep(known: KnownRequest, route: RelayedRoute, bytes: Uint8Array): void {
    this.#last = route;
    route.known = known;
    route.keep(bytes, known);
  }

  /** The session has decided on this read, which waits for a shared connection. */
  keepWaiting(known: KnownRequest, route: RelayedRoute, bytes: Uint8Array): void {
    this.#noteChecked(route);
    this.#keep(known, route, bytes);
    this.#state = "waiting";
  }

  /** Whether the session would send such a request to the same node again. */
  #isValid(known: KnownRequest, route: RelayedRoute): boolean {
    if (route.period !== this.#period || !areCurrent(route.grounds)) {
      if (!this.#host.mayTake(known, route)) return false;
      this.#noteChecked(route);
    }
    return known.named === undefined || this.#mayBind(known, route);
  }

  #mayBind(known: KnownRequest, route: RelayedRoute): boolean {
    if (known.period === this.#period && known.checkedOn === route.link) return true;
    if (!this.#host.mayBind(known, route)) return false;
    known.period = this.#period;
    known.checkedOn = route.link;
    return true;
  }

  #noteChecked(route: RelayedRoute): void {
    route.period = this.#period;
    route.counter = undefined;
    route.node = route.link.sink;
  }

  /** The first request of a period ends all waiting for other nodes. So the next ones ask only their node's lease. */
  #hold(route: RelayedRoute): boolean {
    const { node } = route;
    return this.#state === "idle" && node.hold !== undefined ? node.hold() : this.#host.hold(route);
  }

  /** The session has its connection to the node now. Returns whether a request has waited for it, and is sent. */
  sendWaiting(node: ByteSink): boolean {
    const last = this.#last;
    if (this.#state !== "waiting" || last?.node !== node) return false;
    if (!this.#isValid(last.known, last) || !this.#hasStatement(last.known, last)) return false;
    this.#send(last, last.request);
    return true;
  }

  #hasStatement(known: KnownRequest, route: RelayedRoute): boolean {
    return known.renaming === undefined || this.#host.hasShared(known, route);
  }

  #send(route: RelayedRoute, request: Uint8Array): void {
    const { known, counter } = route;
    if (counter === undefined) route.counter = this.#host.note(route, request);
    else {
      counter.add();
      // A trigger or a view that was found since the last request may leave something on a shared connection.
      const hidden = this.#hiddenCode;
      if (hidden && (!known.isRead || hidden.mayReadsLeave)) this.#host.noteShared(route);
    }
    if (known.named === undefined) {
      this.#unnamed = known;
      this.#unnamedRoute = route;
    }
    this.#state = "sent";
    this.#link = route.link;
    this.#next = route.next;
    if (route.node.send(known.renaming?.of(request) ?? request)) return;
    this.catchUp();
    this.#host.slowDown("node");
  }

  /** Returns false when the session must read these bytes. */
  fromNode(link: NodeLink, bytes: Uint8Array): boolean {
    if (this.#state !== "sent" || link !== this.#link) return false;
    const status = this.#next === OUTSIDE ? IDLE : IN_TRANSACTION;
    if (!isUsualAnswer(bytes, status)) return false;
    this.#state = "idle";
    if (status === IN_TRANSACTION || this.#stage !== OUTSIDE) {
      link.status = status;
      this.#transaction ??= new RelayedTransaction();
      this.#transaction.succeeded(this.#last as RelayedRoute);
      this.#stage = this.#next;
    }
    if (this.#client.send(bytes)) return true;
    this.catchUp();
    this.#host.slowDown("client");
    return true;
  }

  /** Brings the session to the state that it would have if it had handled the requests itself. */
  catchUp(): void {
    const state = this.#state;
    const last = this.#last;
    this.#period++; // a request may have been checked and not sent
    if (state === "unchecked" || last === undefined) return;
    const host = this.#host;
    const transaction = this.inTransaction ? this.#transaction : undefined;
    const unnamed = this.#unnamed;
    this.#state = "unchecked";
    this.#stage = OUTSIDE;
    this.#unnamed = undefined;
    transaction?.tell((known, route) => host.ran(known, route));
    if (unnamed !== undefined) {
      const isOpen = (state === "sent" && unnamed === last.known) || transaction?.has(unnamed);
      host.replaceUnnamed(unnamed, this.#unnamedRoute as RelayedRoute, isOpen !== true);
    }
    this.#tellLast(this.#elsewhere);
    this.#elsewhere = undefined;
    if (state === "waiting") host.stall(last.request);
    else this.#tellLast(last);
    if (state === "sent") host.expect(last);
  }

  #tellLast(route: RelayedRoute | undefined): void {
    if (route?.counter !== undefined) this.#host.noteLast(route);
  }
}
