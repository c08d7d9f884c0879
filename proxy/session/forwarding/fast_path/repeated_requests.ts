/** Learns the routes of a client's stateless requests, so that `FastPath` can handle repeats. */
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { OUTSIDE, type Stage, stageBehindBegin } from "../../../routing/stage.ts";
import type { SessionContext } from "../../handler/ports.ts";
import { syncMessage } from "../../protocol/own_messages.ts";
import type { RouteGrounds } from "../../routing/remembered_routes.ts";
import type { Prepared } from "../../statements/statements.ts";
import { KNOWN_SIZE_MAX, KnownRequest } from "./known_requests.ts";
import { Opening } from "./opening.ts";
import type { PlainRequest, RequestSender } from "./plain_request.ts";
import { RelayedRoutes } from "./relayed_routes.ts";
import { RelayedSession, seesEachRequest } from "./relayed_session.ts";
import { RequestRelay } from "./request_relay.ts";

/** `chunkCount` is that of the client's stream when the request was read. */
type Unanswered = {
  readonly request: PlainRequest;
  readonly grounds: RouteGrounds;
  readonly chunkCount: number;
};

/** A BEGIN in the first `size` bytes, followed by one request. */
type UnansweredOpening = Unanswered & { readonly bytes: Uint8Array; readonly size: number };

export class RepeatedRequests {
  readonly #session: SessionContext;
  readonly #sender: RequestSender;
  #relay: RequestRelay | undefined;
  /** The fast path is created on the second request, since many clients send only one. */
  #hasSent = false;
  /** The last request sent, if its route depends on the response. */
  #unanswered: (Unanswered & { readonly known: KnownRequest }) | undefined;
  #opening: UnansweredOpening | undefined;

  constructor(session: SessionContext, sender: RequestSender) {
    this.#session = session;
    this.#sender = sender;
  }

  /** Called for a request sent on the general path. `bytes` are the client's original messages. */
  sent(request: PlainRequest, bytes: Uint8Array): void {
    const session = this.#session;
    const { facts, links, link, why, stage, next } = request;
    const { chunkCount, isReadingLast } = session.stream;
    const isFirst = !this.#hasSent;
    this.#hasSent = true;
    const common = this.#commonOf(request, bytes);
    if (isFirst || seesEachRequest(session)) return;
    // The fast path handles only whole transactions, so the BEGIN must be cached.
    if (stage !== OUTSIDE && this.#relay?.routes.beginTransactions !== true) return;
    const grounds =
      stage === OUTSIDE ? session.router.plain.groundsOf(facts, link.id) : request.grounds;
    const known = grounds && (common ?? this.#bindOf(request, bytes));
    if (grounds !== undefined && known !== undefined) {
      if (next !== undefined)
        this.#ownRelay.routes.keep(known, { links, why, stage, next, grounds });
      else if (isReadingLast) this.#unanswered = { request, known, grounds, chunkCount };
    }
    this.resume();
  }

  /**
   * Called when the general path sends a BEGIN (the first `size` bytes) followed by one request.
   */
  opens(request: PlainRequest, bytes: Uint8Array, size: number): void {
    const { router, stream } = this.#session;
    const grounds = router.plain.groundsOf(request.facts, request.link.id);
    const isFirst = !this.#hasSent;
    this.#hasSent = true;
    if (isFirst || grounds === undefined || !stream.isReadingLast) return;
    if (seesEachRequest(this.#session)) return;
    const { chunkCount } = stream;
    this.#opening = { request, grounds, chunkCount, bytes: new Uint8Array(bytes), size };
  }

  /** Whether a route still needs the stage after its response. */
  get awaitsAnswer(): boolean {
    return this.#unanswered !== undefined || this.#opening !== undefined;
  }

  /**
   * Completes the pending route with stage `next`. Returns false if anything else happened since
   * the request was read.
   */
  answered(next: Stage): boolean {
    const [unanswered, opening] = [this.#unanswered, this.#opening];
    this.#unanswered = this.#opening = undefined;
    if (opening !== undefined && this.#isLast(opening)) this.#learnOpening(opening, next);
    else if (unanswered !== undefined && this.#isLast(unanswered)) {
      const { request, known, grounds } = unanswered;
      const { links, why, stage } = request;
      this.#ownRelay.routes.keep(known, { links, why, stage, next, grounds });
    } else return false;
    return true;
  }

  /** Enables the fast path for the next request. */
  resume(): void {
    if (this.#relay !== undefined) this.#session.relay(this.#relay);
  }

  /** Whether no other request followed. An error or session change invalidates the dependencies. */
  #isLast({ chunkCount, grounds }: Unanswered): boolean {
    const { router, stream } = this.#session;
    return chunkCount === stream.chunkCount && grounds === router.plain.currentGrounds;
  }

  /** Caches routes for the BEGIN and the statement after it. */
  #learnOpening({ request: begin, bytes, size, grounds }: UnansweredOpening, next: Stage): void {
    if (next === OUTSIDE) return;
    const { nodes, primaryLink, router } = this.#session;
    const presence = nodes.areShared && begin.links.length > 1 ? "unbegun" : "begun";
    const stage = stageBehindBegin(router.session, primaryLink.id, presence, begin.links.length);
    const rest = bytes.subarray(size);
    const request = this.#sender.lastRun(rest, stage);
    if (request?.grounds !== grounds) return;
    const { links, why } = request;
    const known = this.#commonOf(request, rest) ?? this.#bindOf(request, rest);
    const opening = this.#openingOf(begin, bytes, size);
    const { routes } = this.#ownRelay;
    if (!known || !opening || !routes.keep(known, { links, why, stage, next, grounds })) return;
    routes.keep(opening.known, {
      links: begin.links,
      why: begin.why,
      stage: OUTSIDE,
      next: stage,
      grounds,
    });
  }

  /** Finds or creates the entry for the BEGIN in the first `size` bytes. */
  #openingOf({ sql, facts, unit }: PlainRequest, bytes: Uint8Array, size: number) {
    const { router } = this.#session;
    const { routes } = this.#ownRelay;
    const named = unit?.request.parse === undefined ? unit?.statement : undefined;
    const found = routes.openingIn(bytes);
    if (found !== undefined && found.known.named === named) return found;
    const form = unit ?? router.patternOf(sql);
    if (form === undefined || (named !== undefined && this.#mayBeLost(named))) return undefined;
    const request = Buffer.concat([bytes.subarray(0, size), ...(unit ? [syncMessage] : [])]);
    const known = new KnownRequest(request, facts, form, router.encoding);
    const boundary = known.boundaryOf(request);
    const opening = boundary && new Opening(known, boundary, request, size);
    if (opening !== undefined) routes.addOpening(opening, bytes);
    return opening;
  }

  /**
   * Tries to queue the request on the fast path until a connection is acquired, which is cheaper
   * than reading it again.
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

  /** Frees the learned routes. The fast path must not be active. */
  forget(): void {
    this.#relay = this.#unanswered = this.#opening = undefined;
    this.#hasSent = false;
  }

  get #ownRelay(): RequestRelay {
    const { cache, nodes, ports, router } = this.#session;
    if (this.#relay !== undefined) return this.#relay;
    const routes = new RelayedRoutes(router.commonRequests, nodes);
    this.#relay = new RequestRelay({
      host: new RelayedSession(this.#sender, routes),
      routes,
      client: ports.client,
      hiddenCode: ports.leases?.hiddenCode,
      reportsEachRead: cache !== undefined,
    });
    return this.#relay;
  }

  /** Finds or creates the pattern of a Query, or of a request with a Parse. */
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
    // A literal with a backslash does not match its own placeholder.
    return known.matches(bytes) ? known : undefined;
  }

  /** Finds or creates the pattern of a request that starts with a Bind. */
  #bindOf({ unit }: PlainRequest, bytes: Uint8Array): KnownRequest | undefined {
    if (unit === undefined || unit.request.parse || bytes.length > KNOWN_SIZE_MAX) return undefined;
    const { statement } = unit;
    if (this.#mayBeLost(statement)) return undefined;
    const { routes } = this.#ownRelay;
    const found = routes.find(bytes);
    if (found?.named === statement) return found;
    const known = new KnownRequest(bytes, statement.facts, unit, this.#session.router.encoding);
    routes.addBind(known, bytes);
    return known;
  }

  /**
   * Other fast-path requests replace the unnamed statement, and pooled connections retain only
   * shared statements.
   */
  #mayBeLost({ name, shared }: Prepared): boolean {
    return shared === undefined && (name === "" || this.#session.nodes.areShared);
  }
}
