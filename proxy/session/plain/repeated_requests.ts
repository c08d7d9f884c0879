/**
 * Learns where the plain requests of a client go, so that the next ones of the same kinds go there without
 * another decision (`RequestRelay`). It also does in the session what the relay leaves out while it can.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { FRONTEND } from "../../../core/wire/codes.ts";
import type { RouteReason } from "../../routing/routes.ts";
import { OUTSIDE, type Stage } from "../../routing/stage.ts";
import type { NodeLink } from "../due_response.ts";
import { text } from "../messages.ts";
import type { NodeStatementLabel, SessionContext } from "../ports.ts";
import type { RouteGrounds } from "../routing/remembered_routes.ts";
import { keptVerdict } from "../statements/column_check.ts";
import { isBoundAsText } from "../statements/parameters.ts";
import type { Prepared } from "../statements/statements.ts";
import { KNOWN_SIZE_MAX, KnownRequest, type Unit } from "./known_requests.ts";
import { type RelayedRoute, RelayedRoutes, type RepetitionCounter } from "./relayed_routes.ts";
import { type RelayHost, RequestRelay } from "./request_relay.ts";

/** A request with one plain statement that was sent to one node. */
export type PlainRequest = {
  readonly sql: string;
  readonly facts: StatementFacts;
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
  /** Whether the client's name still stands for this statement, and the node may have it. */
  mayBind(statement: Prepared, link: NodeLink): boolean;
  /** The client's unnamed statement for this Parse message. `generation` is that of the catalogs when it was sent. */
  statementOf(known: KnownRequest, parse: Uint8Array, generation: number): Prepared;
  replaceUnnamed(request: PlainRequest): void;
  /** The answer to this request is due. */
  expect(request: PlainRequest): void;
  /** This request was sent, and has had its usual answer. */
  ran(request: PlainRequest): void;
}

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
  #unanswered: { request: PlainRequest; known: KnownRequest; grounds: RouteGrounds } | undefined;

  constructor(session: SessionContext, sender: RequestSender) {
    this.#session = session;
    this.#sender = sender;
  }

  /** The session has sent this request itself. `bytes` are its messages, as the client sent them. */
  sent(request: PlainRequest, bytes: Uint8Array): void {
    const session = this.#session;
    const { facts, link, why, stage, next } = request;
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
      if (next === undefined) this.#unanswered = { request, known, grounds };
      else this.#ownRelay.routes.keep(known, { link, why, stage, next, grounds });
    }
    if (this.#relay !== undefined) session.relay(this.#relay);
  }

  /** The request has had its usual answer, which has led to the stage `next`. */
  answered(request: PlainRequest, next: Stage): void {
    const unanswered = this.#unanswered;
    this.#unanswered = undefined;
    if (unanswered?.request !== request) return;
    const { link, why, stage } = request;
    const relay = this.#ownRelay;
    relay.routes.keep(unanswered.known, { link, why, stage, next, grounds: unanswered.grounds });
    this.#session.relay(relay);
  }

  /**
   * The request cannot be sent yet. Returns whether the relay keeps it until the session has a connection, which takes
   * less time than reading it again.
   */
  waits(request: PlainRequest, bytes: Uint8Array): boolean {
    const { cache, nodes, replies, router, stream } = this.#session;
    const { facts, link, why, stage, next } = request;
    if (!nodes.areShared || link.connection !== "sound" || !stream.isReadingLast) return false;
    if (stage !== OUTSIDE || next !== OUTSIDE) return false;
    if (cache !== undefined || seesEachRequest(this.#session)) return false;
    const grounds = router.plain.groundsOf(facts, link.id);
    const known = grounds && (this.#commonOf(request, bytes) ?? this.#bindOf(request, bytes));
    if (grounds === undefined || known === undefined) return false;
    const relay = this.#ownRelay;
    const route = relay.routes.keep(known, { link, why, stage, next, grounds });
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
    const { cache, ports, router } = this.#session;
    this.#relay ??= new RequestRelay({
      host: this,
      routes: new RelayedRoutes(router.commonRequests),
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
    const decision = { link, why: route.why, stage: OUTSIDE, next: OUTSIDE, grounds };
    return this.#relay?.routes.keep(known, decision);
  }

  get #isAtRest(): boolean {
    const { replies, stream } = this.#session;
    return replies.isSteady && stream.isAtRest && !seesEachRequest(this.#session);
  }

  mayTake(known: KnownRequest, route: RelayedRoute): boolean {
    const { replies, router, primaryLink } = this.#session;
    const { link, stage, grounds } = route;
    if (!this.#isAtRest) return false;
    if (replies.links[link.id] !== link || link.connection !== "sound") return false;
    if (!this.#sender.mayRepeat(known.facts, stage)) return false;
    // The BEGIN has gone to the primary alone, so routing sends all plain statements there.
    if (stage !== OUTSIDE) return link === primaryLink && grounds === router.plain.currentGrounds;
    return router.plain.mayRouteAgain(known.facts, link.id, grounds);
  }

  mayBind({ named }: KnownRequest, { link }: RelayedRoute): boolean {
    return named !== undefined && this.#sender.mayBind(named, link);
  }

  hold({ link }: RelayedRoute): boolean {
    const { nodes, ports } = this.#session;
    return ports.leases?.hold(nodes.only(link)) ?? true;
  }

  hasShared({ named }: KnownRequest, { link }: RelayedRoute): boolean {
    return named !== undefined && keptVerdict(this.#session, named, link) === "same";
  }

  note({ known, link, why }: RelayedRoute, bytes: Uint8Array): RepetitionCounter | undefined {
    const { cache, nodes, ports } = this.#session;
    const { facts } = known;
    const sql = sqlOf(known, bytes);
    link.touched = true;
    cache?.sent(facts, nodes.only(link));
    ports.notes.statement(sql);
    ports.notes.sent(link, labelOf(known), sql, facts, why);
    return cache === undefined ? ports.notes.counterOf?.(link, facts, why) : undefined;
  }

  noteShared({ known, link }: RelayedRoute): void {
    this.#session.ports.leases?.note(link.id, labelOf(known), known.sql, known.facts);
  }

  noteLast({ known, link, request }: RelayedRoute): void {
    this.#session.ports.notes.setLastStatement?.(link, sqlOf(known, request));
  }

  replaceUnnamed(known: KnownRequest, route: RelayedRoute, isOver: boolean): void {
    const request = this.#requestOf(known, route);
    this.#sender.replaceUnnamed(request);
    // A shared connection may be back in its pool, which the session was not told. Then a Bind repeats the Parse.
    if (isOver && this.#session.nodes.areShared) request.unit?.statement.moveAway(request.link);
  }

  ran(known: KnownRequest, route: RelayedRoute): void {
    this.#sender.ran(this.#requestOf(known, route));
  }

  stall(bytes: Uint8Array): void {
    this.#session.stream.readAgain(bytes);
  }

  expect(route: RelayedRoute): void {
    const { replies, unanswered } = this.#session;
    const { link, request } = route;
    this.#sender.expect(this.#requestOf(route.known, route));
    replies.isMidRequest = false;
    unanswered.begin(true);
    if (link !== replies.primaryLink) unanswered.add(request, 0, request.length);
  }

  slowDown(who: "node" | "client"): void {
    if (who === "node") this.#session.stream.pauseForNodes();
    else this.#session.replies.pauseForClient();
  }

  /** The request as the session would have made it. */
  #requestOf(known: KnownRequest, { link, why, stage, next, grounds }: RelayedRoute): PlainRequest {
    const { sql, facts, named, messages, parse } = known;
    const statement = parse ? this.#sender.statementOf(known, parse, grounds.generation) : named;
    const unit = messages && statement && { request: messages, statement };
    return { sql, facts, link, why, unit, stage, next, grounds };
  }
}

const labelOf = ({ messages }: KnownRequest): NodeStatementLabel =>
  messages === undefined ? "" : "Execute";

const sqlOf = ({ sql, messages }: KnownRequest, bytes: Uint8Array): string =>
  messages === undefined ? text(bytes, 5, bytes.length - 1) : sql;
