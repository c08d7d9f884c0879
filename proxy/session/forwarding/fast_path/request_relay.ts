/**
 * Forwards cached requests and their success responses, bypassing the rest of the session. A
 * repeated stateless statement, or a transaction of them, changes only the unnamed statement.
 * Before doing anything else, the session calls `catchUp` to apply the unnamed statement, the open
 * transaction's statements and the in-flight request.
 *
 * CPU cache misses dominate the cost of a query, since other processes evict the cache between
 * queries. This path touches about five per-client objects, the general path thirty.
 */
import { isOnBoth, isOnNeither, OUTSIDE, type Stage } from "../../../routing/stage.ts";
import { type ByteSink, IDLE, IN_TRANSACTION, type NodeLink } from "../../protocol/due_response.ts";
import { isUsualAnswer, withoutLateBegin } from "../../protocol/usual_answer.ts";
import { areCurrent } from "../../routing/remembered_routes.ts";
import type { Boundary } from "./boundary.ts";
import type { Way } from "./delivery.ts";
import { KNOWN_SIZE_MAX, type KnownRequest } from "./known_requests.ts";
import { OpeningAnswers } from "./opening.ts";
import type { RelayHost } from "./relay_host.ts";
import type { RelayedRoute, RelayedRoutes } from "./relayed_routes.ts";
import { FirstAnswer, RelayedTransaction } from "./relayed_transaction.ts";

type HiddenCode = { readonly mayReadsLeave: boolean };

type Opened = { readonly begin: RelayedRoute; readonly answers: OpeningAnswers };

type State =
  /** The session may have changed, so the next request must be revalidated. */
  | "unchecked"
  | "idle"
  /** The request is waiting for a pooled connection. */
  | "waiting"
  | "sent";

export class RequestRelay {
  #state: State = "unchecked";
  /**
   * Identifies one run of requests that bypass the session. Each run starts outside a transaction.
   */
  #period = 0;
  /** The stage after the last response. */
  #stage: Stage = OUTSIDE;
  /** The route of the last request received. */
  #last: RelayedRoute | undefined;
  /** Copied from the last route to save a memory load per response. */
  #link: NodeLink | undefined;
  #way: Way = "alone";
  #next: Stage = OUTSIDE;
  /** The last route used in this epoch, and the last one to a different node. */
  #sent: RelayedRoute | undefined;
  #elsewhere: RelayedRoute | undefined;
  /** The last request in this epoch that replaced the unnamed statement, and its route. */
  #unnamed: KnownRequest | undefined;
  #unnamedRoute: RelayedRoute | undefined;
  /** Created lazily. */
  #transaction: RelayedTransaction | undefined;
  #firstAnswer: FirstAnswer | undefined;
  /** Set if the request follows a pipelined BEGIN. */
  #opened: Opened | undefined;
  readonly #client: ByteSink;
  /** Set only under transaction pooling. */
  readonly #hiddenCode: HiddenCode | undefined;
  /** The session tracks what its client has read, so it must see every read and response. */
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

  /** Whether only fast-path requests have run since the last validation. */
  get bypassesSession(): boolean {
    return this.#state !== "unchecked";
  }

  /** Whether the last request has completed and nothing else has happened. */
  get isIdle(): boolean {
    return this.#state === "idle";
  }

  /** Whether a transaction is open that the session has not recorded. */
  get inTransaction(): boolean {
    return this.#stage !== OUTSIDE;
  }

  /** Whether the BEGIN is still deferred on all nodes and no statement is waiting. */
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

  /** Returns false to fall back to the general path. */
  fromClient(bytes: Uint8Array): boolean {
    const state = this.#state;
    if (state === "waiting" || state === "sent" || bytes.length > KNOWN_SIZE_MAX) return false;
    const last = this.#last;
    const expected = last?.successor;
    const isExpected = expected?.stage === this.#stage && expected.known.matches(bytes);
    const known = isExpected ? expected.known : this.routes.find(bytes);
    if (known === undefined) return this.#stage === OUTSIDE && this.#open(bytes);
    let route = isExpected ? expected : this.routes.of(known, this.#stage);
    if (route === undefined || !this.#isValid(known, route)) route = this.#newRoute(known, bytes);
    if (route === undefined || !this.#relay(known, route, bytes)) return false;
    if (last !== undefined) last.successor = route;
    return true;
  }

  /** Forwards a BEGIN together with the transaction's first statement. */
  #open(bytes: Uint8Array): boolean {
    const { routes } = this;
    const opening = routes.openingIn(bytes);
    const begin = opening && routes.of(opening.known, OUTSIDE);
    if (opening === undefined || begin === undefined) return false;
    const request = bytes.subarray(opening.messages.length);
    const known = routes.find(request);
    const route = known?.messages && routes.of(known, begin.next);
    if (known === undefined || route === undefined || route.next === OUTSIDE) return false;
    if (!this.#isValid(opening.known, begin) || !this.#isValid(known, route)) return false;
    const isLate = begin.way === "nowhere";
    if (isLate && !this.#host.mayBeginLate(begin)) return false;
    const answers = new OpeningAnswers(opening, route.link, isLate ? [] : begin.links);
    this.#opened = { begin, answers };
    if (this.#relay(known, route, request)) return true;
    this.#opened = undefined;
    return false;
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
    if (isHeld && !this.#hasStatements(known, route)) return false;
    const opened = this.#opened;
    if (opened?.answers.isLate === true) {
      const { known: begin, boundary } = opened.answers.opening;
      this.#noteLateBegin(begin, opened.begin, boundary, true);
    }
    this.#keep(known, route, bytes);
    if (isHeld) this.#send(route, bytes);
    else this.#state = "waiting";
    if (opened !== undefined) this.#answerBeginIfDue();
    if (this.#reportsEachRead) this.catchUp();
    return true;
  }

  #beginLate(known: KnownRequest, route: RelayedRoute, begin: Boundary): boolean {
    if (!this.#host.mayBeginLate(route)) return false;
    this.#last = route;
    this.#noteLateBegin(known, route, begin, false);
    this.#answer(begin.answer);
    return true;
  }

  #noteLateBegin(known: KnownRequest, route: RelayedRoute, begin: Boundary, isFollowed: boolean) {
    this.#host.noteLateBegin(begin, isFollowed);
    route.known = known;
    this.#noteRequest(route);
    this.#noteTransaction(route).lateBegin = begin;
  }

  #keep(known: KnownRequest, route: RelayedRoute, bytes: Uint8Array): void {
    this.#last = route;
    route.known = known;
    route.keep(bytes, known);
  }

  /** Queues a routed read until a pooled connection is acquired. */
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

  /**
   * The first request of an epoch cancels waits for other nodes, so later ones can use their lease
   * directly.
   */
  #hold(route: RelayedRoute): boolean {
    const { node } = route;
    return this.#state === "idle" && node.hold !== undefined ? node.hold() : this.#host.hold(route);
  }

  /** Called when the connection is acquired. Returns whether a queued request was sent. */
  sendWaiting(node: ByteSink): boolean {
    const last = this.#last;
    if (this.#state !== "waiting" || last?.node !== node) return false;
    if (!this.#isValid(last.known, last) || !this.#hasStatements(last.known, last)) return false;
    this.#send(last, last.request);
    return true;
  }

  /** Whether the pooled connections have the request's prepared statements. */
  #hasStatements(known: KnownRequest, { link, other }: RelayedRoute): boolean {
    const answers = this.#opened?.answers;
    if (answers?.isLate === false && !this.#has(answers.opening.known, link)) return false;
    return this.#has(known, link) && (other === undefined || this.#has(known, other));
  }

  #has(known: KnownRequest, link: NodeLink): boolean {
    return known.renaming === undefined || this.#host.hasShared(known, link);
  }

  #send(route: RelayedRoute, request: Uint8Array): void {
    const opened = this.#opened;
    const isBeginQuick =
      opened === undefined || opened.answers.isLate || this.#sendBegin(opened, route);
    this.#noteSent(route, request);
    const bytes = route.known.renaming?.of(request) ?? request;
    const isQuick =
      route.way === "alone" ? route.node.send(bytes) : this.#deliver(route, request, bytes);
    if (isQuick && isBeginQuick) return;
    this.catchUp();
    this.#host.slowDown("node");
  }

  /** Sends the BEGIN that precedes the route's last request. Returns false on backpressure. */
  #sendBegin({ begin, answers }: Opened, route: RelayedRoute): boolean {
    const { opening, other } = answers;
    const { known, request } = opening;
    begin.known = known;
    begin.keep(request, known);
    this.#noteSent(begin, request);
    const otherRole = route.role === "primary" ? "reader" : "primary";
    const isQuick = other?.sink.send(opening.messagesFor(otherRole, false)) !== false;
    return route.node.send(opening.messagesFor(route.role, true)) && isQuick;
  }

  #noteSent(route: RelayedRoute, request: Uint8Array): void {
    const { known, counter, link } = route;
    if (counter === undefined) route.counter = this.#host.note(route, request, this.#transaction);
    else {
      counter.add();
      // A newly discovered trigger or view may leave state on a pooled connection.
      const hidden = this.#hiddenCode;
      if (hidden && (!known.isRead || hidden.mayReadsLeave)) this.#host.noteShared(route, request);
    }
    if (link !== this.#link || this.#way === "both") this.#elsewhere = this.#sent;
    this.#noteRequest(route);
    this.#sent = route;
    this.#link = link;
    this.#way = route.way;
    this.#state = "sent";
  }

  #noteRequest(route: RelayedRoute): void {
    this.#next = route.next;
    if (route.known.named !== undefined) return;
    this.#unnamed = route.known;
    this.#unnamedRoute = route;
  }

  /** Sends `bytes` for the client's `request`. Returns false on backpressure. */
  #deliver(route: RelayedRoute, request: Uint8Array, bytes: Uint8Array): boolean {
    const { known, node, other, role, way } = route;
    const begin = way === "behind_begin" ? this.#transaction?.lateBegin : undefined;
    let isQuick = begin === undefined || node.send(begin.late(role));
    if (!node.send(bytes)) isQuick = false;
    if (other === undefined) return isQuick;
    return other.sink.send(known.boundaryOf(request)?.forStandby ?? bytes) && isQuick;
  }

  /** Returns false to fall back to the general path. */
  fromNode(link: NodeLink, bytes: Uint8Array): boolean {
    if (this.#state !== "sent") return false;
    if (this.#opened !== undefined) return this.#behindBegin(this.#opened, link, bytes);
    const isOpen = this.#next !== OUTSIDE;
    if (!isUsualAnswer(bytes, isOpen ? IN_TRANSACTION : IDLE)) return false;
    if (this.#way === "both") return this.#fromOneOfBoth(link, bytes);
    const answer = this.#way === "behind_begin" ? withoutLateBegin(bytes) : bytes;
    if (link !== this.#link || answer === undefined) return false;
    if (isOpen || this.#stage !== OUTSIDE) this.#noteTransaction(this.#last as RelayedRoute);
    this.#answer(answer);
    return true;
  }

  /** Forwards the response once both nodes have sent it. */
  #fromOneOfBoth(link: NodeLink, answer: Uint8Array): boolean {
    const last = this.#last as RelayedRoute;
    if (link !== last.link && link !== last.other) return false;
    this.#firstAnswer ??= new FirstAnswer();
    if (this.#firstAnswer.from === undefined) return this.#firstAnswer.keep(link, answer);
    if (!this.#firstAnswer.isConfirmedBy(link, answer)) return false;
    this.#noteTransaction(last);
    this.#answer(answer);
    return true;
  }

  #behindBegin({ begin, answers }: Opened, link: NodeLink, bytes: Uint8Array): boolean {
    const answer = answers.receive(link, bytes);
    if (answer === "incomplete") this.#answerBeginIfDue();
    if (typeof answer === "string") return answer === "incomplete";
    this.#opened = undefined;
    if (!answers.isLate) this.#noteTransaction(begin);
    this.#noteTransaction(this.#last as RelayedRoute);
    this.#client.send(answers.opening.answer); // the next send detects backpressure
    this.#answer(answer);
    return true;
  }

  /**
   * The statement may run for long, and Npgsql cannot cancel it until it has the BEGIN's response.
   */
  #answerBeginIfDue(): void {
    const opened = this.#opened;
    if (opened?.answers.isBeginDue !== true) return;
    this.#opened = undefined;
    if (!opened.answers.isLate) this.#noteTransaction(opened.begin);
    if (this.#client.send(opened.answers.opening.answer)) return;
    this.catchUp();
    this.#host.slowDown("client");
  }

  /** The last request of this route has begun, continued or ended a transaction. */
  #noteTransaction(route: RelayedRoute): RelayedTransaction {
    const { stage, next } = route;
    if (stage === OUTSIDE || next === OUTSIDE)
      for (const link of route.links) link.status = next === OUTSIDE ? IDLE : IN_TRANSACTION;
    this.#stage = next;
    this.#transaction ??= new RelayedTransaction();
    this.#transaction.succeeded(route);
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
    // The queued request has overwritten the sent one in the route.
    if (state !== "waiting" || this.#sent !== last) this.#tellLast(this.#sent);
    this.#elsewhere = this.#sent = undefined;
    const opened = this.#opened;
    this.#opened = undefined;
    if (opened?.answers.isLate === false) this.#tellOpened(opened, last, state);
    else this.#tellRequest(last, state);
    if (opened?.answers.isLate && !this.#client.send(opened.answers.opening.answer))
      this.#host.slowDown("client");
  }

  /** Applies the queued or in-flight request and its responses so far. */
  #tellRequest(last: RelayedRoute, state: State): void {
    const host = this.#host;
    if (state === "waiting") host.stall(last.request);
    if (state === "sent") host.expect(last);
    const first = this.#firstAnswer;
    if (first?.from !== undefined) host.receive(first.from, first.take());
  }

  /** Like `#replayRequest`, with a BEGIN that is not deferred. */
  #tellOpened({ begin, answers }: Opened, last: RelayedRoute, state: State): void {
    const host = this.#host;
    if (state === "waiting") host.stall(Buffer.concat([answers.opening.messages, last.request]));
    else host.expectBehind(begin, last);
    answers.tell((link, answer) => host.receive(link, answer));
  }

  /** Applies the open transaction and the unnamed statement. `running` is still pending. */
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
