/** Gives `FastPath` access to the session, and applies fast-path state to it. */
import type { RouteReason } from "../../../routing/routes.ts";
import { OUTSIDE, presenceIn, type Stage } from "../../../routing/stage.ts";
import type { NodeStatementLabel, SessionContext } from "../../handler/ports.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import { text } from "../../protocol/messages.ts";
import { isBoundAsText } from "../../statements/parameters.ts";
import { keptVerdict } from "../prepared/column_check.ts";
import { unbegunOf } from "../unbegun_nodes.ts";
import type { Boundary } from "./boundary.ts";
import type { KnownRequest } from "./known_requests.ts";
import type { PlainRequest, RequestSender } from "./plain_request.ts";
import type { RelayHost } from "./relay_host.ts";
import {
  type RelayedRoute,
  type RelayedRoutes,
  type RepetitionCounter,
  TwoCounters,
} from "./relayed_routes.ts";
import type { RelayedTransaction } from "./relayed_transaction.ts";
import { expectOpening, expectRelayed, noteRun, replaceUnnamed } from "./request_notes.ts";

/** Whether the query cache or the log needs each request. */
export const seesEachRequest = ({ cache, ports }: SessionContext): boolean =>
  cache?.mustSeeReads === true || ports.notes.areLogged === true;

export class RelayedSession implements RelayHost {
  readonly #session: SessionContext;
  readonly #sender: RequestSender;
  readonly #routes: RelayedRoutes;

  constructor(sender: RequestSender, routes: RelayedRoutes) {
    this.#session = sender.session;
    this.#sender = sender;
    this.#routes = routes;
  }

  routeRead(known: KnownRequest, bytes: Uint8Array): RelayedRoute | undefined {
    const { cache, ports, replies, router } = this.#session;
    const { facts, parse } = known;
    if (cache !== undefined || !this.#isAtRest || !this.#sender.mayRepeat(facts, OUTSIDE))
      return undefined;
    if (!known.isMeantIn(router.encoding)) return undefined;
    // `ClientParses` may need to look up the parameter types.
    if (parse && ports.statements && !isBoundAsText(bytes, 0, parse.length)) return undefined;
    const route = router.plain.decideToRemember(facts, known.messages ? "extended" : "simple");
    const link = route?.nodes.length === 1 ? replies.links[route.main] : undefined;
    const grounds = link && router.plain.groundsOf(facts, link.id);
    if (route === undefined || link === undefined || grounds === undefined) return undefined;
    const decision = { links: link.alone, why: route.why, stage: OUTSIDE, next: OUTSIDE, grounds };
    return this.#routes.keep(known, decision);
  }

  get #isAtRest(): boolean {
    const { replies, stream } = this.#session;
    return replies.isSteady && stream.isAtRest && !seesEachRequest(this.#session);
  }

  mayTake(known: KnownRequest, { links, link, stage, next, grounds }: RelayedRoute): boolean {
    const { replies, router } = this.#session;
    const { facts } = known;
    if (!this.#isAtRest || (known.mayNameStatements && router.statements.hasNamed)) return false;
    for (const each of links)
      if (replies.links[each.id] !== each || each.connection !== "sound") return false;
    if (!this.#sender.mayRepeat(facts, stage)) return false;
    // The rest was checked at the BEGIN, or is part of the stage.
    if (stage !== OUTSIDE) return grounds === router.plain.currentGrounds;
    if (!router.plain.mayRouteAgain(facts, link.id, grounds)) return false;
    return next === OUTSIDE || router.plain.mayBeginAgain(facts, next, grounds);
  }

  isNamed({ named, messages }: KnownRequest): boolean {
    return named !== undefined && this.#sender.isNamed(named, messages?.describes === true);
  }

  hold({ link }: RelayedRoute): boolean {
    return this.#session.ports.leases?.hold(link.alone) ?? true;
  }

  hasShared({ named }: KnownRequest, link: NodeLink): boolean {
    return named !== undefined && keptVerdict(this.#session, named, link) === "same";
  }

  mayBeginLate({ links }: RelayedRoute): boolean {
    const { leases } = this.#session.ports;
    for (const link of links) if (leases?.isWithout(link.id) !== true) return false;
    return true;
  }

  noteLateBegin({ sql }: Boundary, isFollowed: boolean): void {
    this.#session.ports.notes.statement(sql);
    if (!isFollowed) unbegunOf(this.#session).noteBegin();
  }

  note(
    route: RelayedRoute,
    bytes: Uint8Array,
    transaction: RelayedTransaction | undefined,
  ): RepetitionCounter | undefined {
    const { cache, ports } = this.#session;
    const { known, link, other, why, way } = route;
    const sql = sqlOf(known, bytes);
    cache?.sent(known.facts, link.alone);
    const late = way === "behind_begin" && transaction && this.#countBegin(transaction, link);
    ports.notes.statement(sql);
    const counter = this.#noteSent(link, known, sql, why, false);
    const further = late || (other && this.#noteSent(other, known, sql, why, true));
    if (cache !== undefined || counter === undefined) return undefined;
    return further === undefined ? counter : new TwoCounters(counter, further);
  }

  #countBegin({ begin, lateBegin }: RelayedTransaction, link: NodeLink) {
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

  noteShared({ known, link }: RelayedRoute, request: Uint8Array): void {
    const { facts } = known;
    const sql = facts.isPlain ? known.sql : sqlOf(known, request); // the arguments of a function may name settings
    this.#session.ports.leases?.note(link.id, labelOf(known), sql, facts);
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
    replaceUnnamed(this.#sender, request);
    // The connection may have been released without notifying the session, so the next Bind must
    // re-prepare.
    if (!isOver || !this.#session.nodes.areShared) return;
    for (const link of request.links) request.unit?.statement.moveAway(link);
  }

  ran(known: KnownRequest, route: RelayedRoute): void {
    noteRun(this.#sender, this.#requestOf(known, route));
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
    else expectRelayed(this.#sender, request);
    replies.isMidRequest = false;
    unanswered.begin(true);
    if (request.link !== replies.primaryLink) unanswered.add(bytes, 0, bytes.length);
    const unbegun = way === "one_of_two" ? links.find((each) => each !== link) : undefined;
    if (unbegun) nodes.unbegun?.endedByRelay(unbegun, known.renaming?.of(bytes) ?? bytes);
  }

  expectBehind(begin: RelayedRoute, route: RelayedRoute): void {
    const { replies, unanswered } = this.#session;
    const first = this.#requestOf(begin.known, begin);
    expectOpening(this.#sender, first, this.#requestOf(route.known, route));
    replies.isMidRequest = false;
    unanswered.begin(true);
  }

  receive(link: NodeLink, answer: Uint8Array): void {
    this.#session.replies.receive(link, answer);
  }

  slowDown(who: "node" | "client"): void {
    if (who === "node") this.#session.stream.pauseForNodes();
    else this.#session.replies.pauseForClient();
  }

  /** Builds the request as the general path would. */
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
