/**
 * Passes known requests to their node, and the usual answers to the client, while the rest of the session hears of
 * neither. A plain statement that has run before leaves the session as it was, apart from its unnamed statement.
 * So does a whole transaction of such statements. Before the session does anything else it calls `catchUp`, which
 * records the unnamed statement, the statements of the open transaction, and the request that is under way.
 *
 * The time of a query is mostly spent waiting for memory, as other programs fill the processor's caches
 * between two queries. A request uses some five objects of its client here, and thirty in the general way.
 */
import { isOnBoth, isOnNeither, OUTSIDE, type Stage } from "../../routing/stage.ts";
import { type ByteSink, IDLE, IN_TRANSACTION, type NodeLink } from "../due_response.ts";
import { areCurrent } from "../routing/remembered_routes.ts";
import type { Boundary } from "./boundary.ts";
import type { Way } from "./delivery.ts";
import { KNOWN_SIZE_MAX, type KnownRequest } from "./known_requests.ts";
import type { RelayHost } from "./relay_host.ts";
import type { RelayedRoute, RelayedRoutes } from "./relayed_routes.ts";
import { FirstAnswer, RelayedTransaction } from "./relayed_transaction.ts";
import { isUsualAnswer, withoutLateBegin } from "./usual_answer.ts";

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
  /** Copies of some fields of the route that was taken last, so that an answer need not load the route. */
  #link: NodeLink | undefined;
  #way: Way = "alone";
  #next: Stage = OUTSIDE;
  /** The route by which a request was sent last in this period, and the last one to another node. */
  #sent: RelayedRoute | undefined;
  #elsewhere: RelayedRoute | undefined;
  /** The last request in this period that has replaced the unnamed statement, and its route. */
  #unnamed: KnownRequest | undefined;
  #unnamedRoute: RelayedRoute | undefined;
  /** These are created when they are first needed. */
  #transaction: RelayedTransaction | undefined;
  #firstAnswer: FirstAnswer | undefined;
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

  /** Whether no server has heard of that transaction, and no statement waits for one. */
  get hasOnlyBegun(): boolean {
    return this.isIdle && isOnNeither(this.#stage);
  }

  /** Whether two servers have that transaction, or will have it after the present request. */
  get isOnBoth(): boolean {
    return isOnBoth(this.#stage) || (this.#last !== undefined && isOnBoth(this.#last.next));
  }

  /** Whether the last request has gone to two nodes. */
  get wasSentToBoth(): boolean {
    return this.#way === "both";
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
    const { way } = route;
    if (way !== "alone" && way !== "behind_begin") {
      const boundary = known.boundaryOf(bytes);
      if (boundary === undefined) return false;
      if (way === "nowhere") return this.#beginLate(known, route, boundary);
    }
    const isHeld = this.#hiddenCode === undefined || this.#hold(route);
    if (isHeld && !this.#hasStatement(known, route)) return false;
    this.#keep(known, route, bytes);
    if (isHeld) this.#send(route, bytes);
    else this.#state = "waiting";
    if (this.#reportsEachRead) this.catchUp();
    return true;
  }

  #beginLate(known: KnownRequest, route: RelayedRoute, begin: Boundary): boolean {
    if (!this.#host.beginLate(route, begin)) return false;
    this.#last = route;
    route.known = known;
    this.#noteRequest(route);
    this.#noteTransaction(IN_TRANSACTION).lateBegin = begin;
    this.#answer(begin.answer);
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

  /** Whether the name in the Bind still stands for the same statement, which the nodes may have. */
  #mayBind(known: KnownRequest, { links }: RelayedRoute): boolean {
    if (known.period !== this.#period) {
      if (!this.#host.isNamed(known)) return false;
      known.period = this.#period;
      known.checkedOn = undefined;
    }
    if (known.checkedOn === links || known.renaming !== undefined) return true;
    if (known.named?.isOnAll(links) !== true) return false;
    known.checkedOn = links;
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

  #hasStatement(known: KnownRequest, { link, other }: RelayedRoute): boolean {
    if (known.renaming === undefined) return true;
    const host = this.#host;
    return host.hasShared(known, link) && (other === undefined || host.hasShared(known, other));
  }

  #send(route: RelayedRoute, request: Uint8Array): void {
    const { known, counter, link, way } = route;
    if (counter === undefined) route.counter = this.#host.note(route, request, this.#transaction);
    else {
      counter.add();
      // A trigger or a view that was found since the last request may leave something on a shared connection.
      const hidden = this.#hiddenCode;
      if (hidden && (!known.isRead || hidden.mayReadsLeave)) this.#host.noteShared(route);
    }
    if (link !== this.#link || this.#way === "both") this.#elsewhere = this.#sent;
    this.#noteRequest(route);
    this.#sent = route;
    this.#link = link;
    this.#way = way;
    this.#state = "sent";
    const bytes = known.renaming?.of(request) ?? request;
    if (way === "alone" ? route.node.send(bytes) : this.#deliver(route, request, bytes)) return;
    this.catchUp();
    this.#host.slowDown("node");
  }

  #noteRequest(route: RelayedRoute): void {
    this.#next = route.next;
    if (route.known.named !== undefined) return;
    this.#unnamed = route.known;
    this.#unnamedRoute = route;
  }

  /** Sends `bytes` for the client's `request`. Returns false when a node accepts them slowly. */
  #deliver(route: RelayedRoute, request: Uint8Array, bytes: Uint8Array): boolean {
    const { known, node, other, role, way } = route;
    const begin = way === "behind_begin" ? this.#transaction?.lateBegin : undefined;
    let isQuick = begin === undefined || node.send(begin.late(role));
    if (!node.send(bytes)) isQuick = false;
    if (other === undefined) return isQuick;
    return other.sink.send(known.boundaryOf(request)?.forStandby ?? bytes) && isQuick;
  }

  /** Returns false when the session must read these bytes. */
  fromNode(link: NodeLink, bytes: Uint8Array): boolean {
    if (this.#state !== "sent") return false;
    const status = this.#next === OUTSIDE ? IDLE : IN_TRANSACTION;
    if (!isUsualAnswer(bytes, status)) return false;
    if (this.#way === "both") return this.#fromOneOfBoth(link, bytes, status);
    const answer = this.#way === "behind_begin" ? withoutLateBegin(bytes) : bytes;
    if (link !== this.#link || answer === undefined) return false;
    if (status === IN_TRANSACTION || this.#stage !== OUTSIDE) this.#noteTransaction(status);
    this.#answer(answer);
    return true;
  }

  /** The client gets the answer when both nodes have given it. */
  #fromOneOfBoth(link: NodeLink, answer: Uint8Array, status: number): boolean {
    if (link !== this.#link && link !== this.#sent?.other) return false;
    this.#firstAnswer ??= new FirstAnswer();
    if (this.#firstAnswer.from === undefined) return this.#firstAnswer.keep(link, answer);
    if (!this.#firstAnswer.isConfirmedBy(link, answer)) return false;
    this.#noteTransaction(status);
    this.#answer(answer);
    return true;
  }

  /** The last request has begun, continued or ended a transaction. */
  #noteTransaction(status: number): RelayedTransaction {
    const last = this.#last as RelayedRoute;
    if (status === IDLE || this.#stage === OUTSIDE)
      for (const link of last.links) link.status = status;
    this.#stage = this.#next;
    this.#transaction ??= new RelayedTransaction();
    this.#transaction.succeeded(last);
    return this.#transaction;
  }

  #answer(answer: Uint8Array): void {
    this.#state = "idle";
    if (this.#client.send(answer)) return;
    this.catchUp();
    this.#host.slowDown("client");
  }

  /** Brings the session to the state that it would have if it had handled the requests itself. */
  catchUp(): void {
    const state = this.#state;
    const last = this.#last;
    this.#period++; // a request may have been checked and not sent
    if (state === "unchecked" || last === undefined) return;
    this.#state = "unchecked";
    this.#tellAnswered(state === "sent" ? last.known : undefined);
    this.#tellLast(this.#elsewhere);
    // The route has kept the waiting request in place of the one that was sent.
    if (state !== "waiting" || this.#sent !== last) this.#tellLast(this.#sent);
    this.#elsewhere = this.#sent = undefined;
    if (state === "waiting") this.#host.stall(last.request);
    if (state !== "sent") return;
    this.#host.expect(last);
    const first = this.#firstAnswer;
    if (first?.from !== undefined) this.#host.receive(first.from, first.take());
  }

  /** Tells of the open transaction and of the unnamed statement. `running` has no answer yet. */
  #tellAnswered(running: KnownRequest | undefined): void {
    const host = this.#host;
    const transaction = this.inTransaction ? this.#transaction : undefined;
    const [stage, unnamed] = [this.#stage, this.#unnamed];
    this.#stage = OUTSIDE;
    this.#unnamed = undefined;
    if (transaction !== undefined) host.noteUnbegun(transaction, stage);
    transaction?.tell((known, route) => host.ran(known, route));
    if (unnamed === undefined) return;
    const isOpen = unnamed === running || transaction?.has(unnamed) === true;
    host.replaceUnnamed(unnamed, this.#unnamedRoute as RelayedRoute, !isOpen);
  }

  #tellLast(route: RelayedRoute | undefined): void {
    if (route?.counter !== undefined) this.#host.noteLast(route);
  }
}
