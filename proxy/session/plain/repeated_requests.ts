/**
 * Learns where the plain requests of a client go, so that the next ones of the same kinds go there without
 * another decision (`RequestRelay`). It also does in the session what the relay leaves out while it can.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { RouteReason } from "../../routing/routes.ts";
import { OUTSIDE, presenceIn, type Stage } from "../../routing/stage.ts";
import type { NodeLink } from "../due_response.ts";
import { unbegunOf } from "../forwarding/unbegun_nodes.ts";
import { text } from "../messages.ts";
import type { NodeStatementLabel, SessionContext } from "../ports.ts";
import type { RouteGrounds } from "../routing/remembered_routes.ts";
import { keptVerdict } from "../statements/column_check.ts";
import { isBoundAsText } from "../statements/parameters.ts";
import type { Prepared } from "../statements/statements.ts";
import type { Boundary } from "./boundary.ts";
import { KNOWN_SIZE_MAX, KnownRequest, type Unit } from "./known_requests.ts";
import type { RelayHost } from "./relay_host.ts";
import {
  type RelayedRoute,
  RelayedRoutes,
  type RepetitionCounter,
  TwoCounters,
} from "./relayed_routes.ts";
import type { RelayedTransaction } from "./relayed_transaction.ts";
import { RequestRelay } from "./request_relay.ts";

/** A request with one plain statement. */
export type PlainRequest = {
  readonly sql: string;
  readonly facts: StatementFacts;
  /** One node, or two for a BEGIN or the end of its transaction. The client gets the answer of `link`. */
  readonly links: readonly NodeLink[];
  readonly link: NodeLink;
  readonly why: RouteReason;
  /** Undefined for a Query. */
  readonly unit: Unit | undefined;
  readonly stage: Stage;
  /** The stage after it; undefined when only its answer shows that. */
  readonly next: Stage | undefined;
  /** In a transaction: what the remembered routes depended on when this request was decided. */
  readonly grounds: RouteGrounds | undefined;
};

/** Sends the requests that are not relayed (`PlainRequests`). */
export interface RequestSender {
  /** Whether a request with such a statement may be sent as a whole now, if routing chooses the same node. */
  mayRepeat(facts: StatementFacts, stage: Stage): boolean;
  /** Whether the client's name still stands for this statement. */
  isNamed(statement: Prepared): boolean;
  /** The client's unnamed statement for this Parse message. `generation` is that of the catalogs when it was sent. */
  statementOf(known: KnownRequest, parse: Uint8Array, generation: number): Prepared;
  replaceUnnamed(request: PlainRequest): void;
  /** The answer to this request is due. */
  expect(request: PlainRequest): void;
  /** The same for a request that concerns two nodes, or follows a late BEGIN. */
  expectEachMessage(request: PlainRequest): void;
  /** This request was sent, and has had its usual answer. */
  ran(request: PlainRequest): void;
}

/** `chunkCount` is that of the client's stream when the request was read. */
type Unanswered = {
  readonly request: PlainRequest;
  readonly known: KnownRequest;
  readonly grounds: RouteGrounds;
  readonly chunkCount: number;
};

/** Whether the query cache or the log needs each request. */
const seesEachRequest = ({ cache, ports }: SessionContext): boolean =>
  cache?.mustSeeReads === true || ports.notes.areLogged === true;

export class RepeatedRequests implements RelayHost {
  readonly #session: SessionContext;
  readonly #sender: RequestSender;
  #relay: RequestRelay | undefined;
  /** A client gets a relay with its second request, as many send only one. */
  #hasSent = false;
  /** The request that was sent last, if its answer completes its route. */
  #unanswered: Unanswered | undefined;

  constructor(session: SessionContext, sender: RequestSender) {
    this.#session = session;
    this.#sender = sender;
  }

  /** The session sends this request itself. `bytes` are its messages, as the client sent them. */
  sent(request: PlainRequest, bytes: Uint8Array): void {
    const session = this.#session;
    const { facts, links, link, why, stage, next } = request;
    const { chunkCount, isReadingLast } = session.stream;
    const isFirst = !this.#hasSent;
    this.#hasSent = true;
    const common = this.#commonOf(request, bytes);
    if (isFirst || seesEachRequest(session)) return;
    // Only whole transactions are relayed, so their BEGIN must be known.
    if (stage !== OUTSIDE && this.#relay?.routes.beginTransactions !== true) return;
    const grounds =
      stage === OUTSIDE ? session.router.plain.groundsOf(facts, link.id) : request.grounds;
    const known = grounds && (common ?? this.#bindOf(request, bytes));
    if (grounds !== undefined && known !== undefined) {
      if (next !== undefined)
        this.#ownRelay.routes.keep(known, { links, why, stage, next, grounds });
      else if (isReadingLast) this.#unanswered = { request, known, grounds, chunkCount };
    }
    if (this.#relay !== undefined) session.relay(this.#relay);
  }

  /** Whether the route of a request needs the stage behind its answer. */
  get awaitsAnswer(): boolean {
    return this.#unanswered !== undefined;
  }

  /** That request was answered, and has led to the stage `next`. Returns false when more has happened since it was read. */
  answered(next: Stage): boolean {
    const { router, stream } = this.#session;
    const unanswered = this.#unanswered;
    this.#unanswered = undefined;
    if (unanswered?.chunkCount !== stream.chunkCount) return false;
    const { request, known, grounds } = unanswered;
    if (grounds !== router.plain.currentGrounds) return false; // an error ends them too
    const { links, why, stage } = request;
    const relay = this.#ownRelay;
    relay.routes.keep(known, { links, why, stage, next, grounds });
    this.#session.relay(relay);
    return true;
  }

  /**
   * The request cannot be sent yet. Returns whether the relay keeps it until the session has a connection, which takes
   * less time than reading it again.
   */
  waits(request: PlainRequest, bytes: Uint8Array): boolean {
    const { cache, nodes, replies, router, stream } = this.#session;
    const { facts, links, link, why, stage, next } = request;
    if (!nodes.areShared || link.connection !== "sound" || !stream.isReadingLast) return false;
    if (stage !== OUTSIDE || next !== OUTSIDE) return false;
    if (cache !== undefined || seesEachRequest(this.#session)) return false;
    const grounds = router.plain.groundsOf(facts, link.id);
    const known = grounds && (this.#commonOf(request, bytes) ?? this.#bindOf(request, bytes));
    if (grounds === undefined || known === undefined) return false;
    const relay = this.#ownRelay;
    const route = relay.routes.keep(known, { links, why, stage, next, grounds });
    if (route === undefined) return false;
    relay.keepWaiting(known, route, bytes);
    replies.isSteady = true;
    this.#session.relay(relay);
    return true;
  }

  /** Frees what was learned. The relay must not be in use. */
  forget(): void {
    this.#relay = this.#unanswered = undefined;
    this.#hasSent = false;
  }

  get #ownRelay(): RequestRelay {
    const { cache, nodes, ports, router } = this.#session;
    this.#relay ??= new RequestRelay({
      host: this,
      routes: new RelayedRoutes(router.commonRequests, nodes),
      client: ports.client,
      hiddenCode: ports.leases?.hiddenCode,
      reportsEachRead: cache !== undefined,
    });
    return this.#relay;
  }

  /** Finds or makes the pattern of a Query, or of a request with a Parse. */
  #commonOf({ sql, facts, unit }: PlainRequest, bytes: Uint8Array): KnownRequest | undefined {
    if (bytes[0] === FRONTEND.Bind || bytes.length > KNOWN_SIZE_MAX) return undefined;
    const { router } = this.#session;
    const { commonRequests: common, encoding } = router;
    const found = common.find(bytes);
    if (found !== undefined) return found.isMeantIn(encoding) ? found : undefined;
    const form = common.wants(bytes, sql) ? (unit ?? router.patternOf(sql)) : undefined;
    if (form === undefined) return undefined;
    const known = new KnownRequest(bytes, facts, form, encoding);
    common.add(known, bytes);
    // A string with a backslash does not match the placeholder that was made of it.
    return known.matches(bytes) ? known : undefined;
  }

  /** Finds or makes the pattern of a request that begins with a Bind. */
  #bindOf({ unit }: PlainRequest, bytes: Uint8Array): KnownRequest | undefined {
    if (unit === undefined || unit.request.parse || bytes.length > KNOWN_SIZE_MAX) return undefined;
    const { statement } = unit;
    // Other relayed requests replace the unnamed statement, and a shared connection keeps only those with a name of pgpool.
    const isLost = statement.name === "" || this.#session.nodes.areShared;
    if (isLost && statement.shared === undefined) return undefined;
    const { routes } = this.#ownRelay;
    const found = routes.find(bytes);
    if (found?.named === statement) return found;
    const known = new KnownRequest(bytes, statement.facts, unit, this.#session.router.encoding);
    routes.addBind(known, bytes);
    return known;
  }

  // ---------------------------------------------------------------- what the relay asks for

  routeRead(known: KnownRequest, bytes: Uint8Array): RelayedRoute | undefined {
    const { cache, ports, replies, router } = this.#session;
    const { facts, parse } = known;
    if (cache !== undefined || !this.#isAtRest || !this.#sender.mayRepeat(facts, OUTSIDE))
      return undefined;
    if (!known.isMeantIn(router.encoding)) return undefined;
    // `ClientParses` may have to ask for the types of the parameters.
    if (parse && ports.statements && !isBoundAsText(bytes, 0, parse.length)) return undefined;
    const route = router.plain.decideToRemember(facts, known.messages ? "extended" : "simple");
    const link = route?.nodes.length === 1 ? replies.links[route.main] : undefined;
    const grounds = link && router.plain.groundsOf(facts, link.id);
    if (route === undefined || link === undefined || grounds === undefined) return undefined;
    const decision = { links: link.alone, why: route.why, stage: OUTSIDE, next: OUTSIDE, grounds };
    return this.#relay?.routes.keep(known, decision);
  }

  get #isAtRest(): boolean {
    const { replies, stream } = this.#session;
    return replies.isSteady && stream.isAtRest && !seesEachRequest(this.#session);
  }

  mayTake({ facts }: KnownRequest, { links, link, stage, next, grounds }: RelayedRoute): boolean {
    const { replies, router } = this.#session;
    if (!this.#isAtRest) return false;
    for (const each of links)
      if (replies.links[each.id] !== each || each.connection !== "sound") return false;
    if (!this.#sender.mayRepeat(facts, stage)) return false;
    // The rest was checked at the BEGIN, or is part of the stage.
    if (stage !== OUTSIDE) return grounds === router.plain.currentGrounds;
    if (!router.plain.mayRouteAgain(facts, link.id, grounds)) return false;
    return next === OUTSIDE || router.plain.mayBeginAgain(facts, next, grounds);
  }

  isNamed({ named }: KnownRequest): boolean {
    return named !== undefined && this.#sender.isNamed(named);
  }

  hold({ link }: RelayedRoute): boolean {
    const { nodes, ports } = this.#session;
    return ports.leases?.hold(nodes.only(link)) ?? true;
  }

  hasShared({ named }: KnownRequest, link: NodeLink): boolean {
    return named !== undefined && keptVerdict(this.#session, named, link) === "same";
  }

  beginLate({ links }: RelayedRoute, { sql }: Boundary): boolean {
    const { leases, notes } = this.#session.ports;
    for (const link of links) if (leases?.isWithout(link.id) !== true) return false;
    notes.statement(sql);
    unbegunOf(this.#session).noteBegin();
    return true;
  }

  note(
    route: RelayedRoute,
    bytes: Uint8Array,
    transaction: RelayedTransaction | undefined,
  ): RepetitionCounter | undefined {
    const { cache, nodes, ports } = this.#session;
    const { known, link, other, why, way } = route;
    const sql = sqlOf(known, bytes);
    cache?.sent(known.facts, nodes.only(link));
    const late = way === "behind_begin" && transaction && this.#noteLateBegin(transaction, link);
    ports.notes.statement(sql);
    const counter = this.#noteSent(link, known, sql, why, false);
    const further = late || (other && this.#noteSent(other, known, sql, why, true));
    if (cache !== undefined || counter === undefined) return undefined;
    return further === undefined ? counter : new TwoCounters(counter, further);
  }

  #noteLateBegin({ begin, lateBegin }: RelayedTransaction, link: NodeLink) {
    return this.#noteSent(link, begin.known, lateBegin?.sql ?? "", begin.why, true);
  }

  #noteSent(
    link: NodeLink,
    known: KnownRequest,
    sql: string,
    why: RouteReason,
    isFurther: boolean,
  ) {
    const { notes } = this.#session.ports;
    link.touched = true;
    notes.sent(link, labelOf(known), sql, known.facts, why);
    return notes.counterOf?.(link, known.facts, why, isFurther);
  }

  noteShared({ known, link }: RelayedRoute): void {
    this.#session.ports.leases?.note(link.id, labelOf(known), known.sql, known.facts);
  }

  noteLast({ known, link, other, request }: RelayedRoute): void {
    const { notes } = this.#session.ports;
    notes.setLastStatement?.(link, sqlOf(known, request));
    if (other !== undefined) notes.setLastStatement?.(other, sqlOf(known, request));
  }

  noteUnbegun({ begin, lateBegin }: RelayedTransaction, stage: Stage): void {
    if (lateBegin === undefined) return;
    const { known, links, why } = begin;
    const note = (link: NodeLink) => void this.#noteSent(link, known, lateBegin.sql, why, true);
    for (const link of links) {
      const role = link === this.#session.primaryLink ? "primary" : "reader";
      if (presenceIn(stage, role) === "unbegun")
        unbegunOf(this.#session).keepRelayed(link, lateBegin.whole(role), note);
    }
  }

  replaceUnnamed(known: KnownRequest, route: RelayedRoute, isOver: boolean): void {
    const request = this.#requestOf(known, route);
    this.#sender.replaceUnnamed(request);
    // A shared connection may be back in its pool, which the session was not told. Then a Bind repeats the Parse.
    if (!isOver || !this.#session.nodes.areShared) return;
    for (const link of request.links) request.unit?.statement.moveAway(link);
  }

  ran(known: KnownRequest, route: RelayedRoute): void {
    this.#sender.ran(this.#requestOf(known, route));
  }

  stall(bytes: Uint8Array): void {
    this.#session.stream.readAgain(bytes);
  }

  expect(route: RelayedRoute): void {
    const { nodes, replies, unanswered } = this.#session;
    const { known, links, link, request: bytes, way } = route;
    const request = this.#requestOf(known, route);
    if (way === "behind_begin") nodes.unbegun?.joinedByRelay(link);
    if (way === "alone") this.#sender.expect(request);
    else this.#sender.expectEachMessage(request);
    replies.isMidRequest = false;
    unanswered.begin(true);
    if (request.link !== replies.primaryLink) unanswered.add(bytes, 0, bytes.length);
    const unbegun = way === "one_of_two" ? links.find((each) => each !== link) : undefined;
    if (unbegun) nodes.unbegun?.endedByRelay(unbegun, known.renaming?.of(bytes) ?? bytes);
  }

  receive(link: NodeLink, answer: Uint8Array): void {
    this.#session.replies.receive(link, answer);
  }

  slowDown(who: "node" | "client"): void {
    if (who === "node") this.#session.stream.pauseForNodes();
    else this.#session.replies.pauseForClient();
  }

  /** The request as the session would have made it. */
  #requestOf(
    known: KnownRequest,
    { links, why, stage, next, grounds }: RelayedRoute,
  ): PlainRequest {
    const link = this.#session.nodes.mainOf(links);
    const { sql, facts, named, messages, parse } = known;
    const statement = parse ? this.#sender.statementOf(known, parse, grounds.generation) : named;
    const unit = messages && statement && { request: messages, statement };
    return { sql, facts, links, link, why, unit, stage, next, grounds };
  }
}

const labelOf = ({ messages }: KnownRequest): NodeStatementLabel =>
  messages === undefined ? "" : "Execute";

const sqlOf = ({ sql, messages }: KnownRequest, bytes: Uint8Array): string =>
  messages === undefined ? text(bytes, 5, bytes.length - 1) : sql;
