/**
 * Learns which plain requests a client sends, so that the next ones of the same kinds go to their node without
 * another decision (`RequestRelay`). It also does in the session what the relay leaves out while it can.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import type { RouteReason } from "../../routing/routes.ts";
import { OUTSIDE, type Stage } from "../../routing/stage.ts";
import type { NodeLink } from "../due_response.ts";
import { begins } from "../effects.ts";
import { text } from "../messages.ts";
import type { SessionContext } from "../ports.ts";
import type { RouteGrounds } from "../routing/remembered_routes.ts";
import { keptVerdict } from "../statements/column_check.ts";
import type { Prepared } from "../statements/statements.ts";
import {
  RELAYED_SIZE_MAX,
  type RelayHost,
  type RepetitionCounter,
  RequestRelay,
} from "./request_relay.ts";
import type { StatementRequest } from "./statement_request.ts";

/** A request with one plain statement that was sent to one node. */
export type PlainRequest = {
  readonly sql: string;
  readonly facts: StatementFacts;
  readonly link: NodeLink;
  /** A later decision may choose the same node for another reason. */
  why: RouteReason;
  /** Its messages and its statement in the extended protocol; undefined for a Query. */
  readonly unit: { readonly request: StatementRequest; readonly statement: Prepared } | undefined;
  readonly stage: Stage;
  next: Stage | undefined;
  /** In a transaction: what the remembered routes depended on when this request was last decided. */
  grounds: RouteGrounds | undefined;
};

/** Sends the requests that are not relayed (`PlainRequests`). */
export interface RequestSender {
  /** Whether such a request may be sent as a whole now, if routing chooses the same node. */
  mayRepeat(request: PlainRequest): boolean;
  replaceUnnamed(request: PlainRequest): void;
  /** The answer to this request is due. */
  expect(request: PlainRequest): void;
  /** This request was sent, and has had its usual answer. */
  ran(request: PlainRequest): void;
}

/** The most kinds of requests that are relayed for one client. */
const KINDS_MAX = 16;
/**
 * Until a client has had so many misses, a request is learned only when it comes twice in a row. A pattern takes
 * about a kilobyte, which adds up with thousands of clients that send few requests.
 */
const MISSES_MIN = 16;
/** After so many misses learning begins anew. */
const MISSES_MAX = 256;

/** Whether the query cache or the log needs each request. */
const seesEachRequest = ({ cache, ports }: SessionContext): boolean =>
  cache?.mustSeeReads === true || ports.notes.areLogged === true;

/** A statement of Parse, or the facts of a Query. */
const statementOf = ({ unit, facts }: PlainRequest): Prepared | StatementFacts =>
  unit?.statement ?? facts;

export class RepeatedRequests implements RelayHost<PlainRequest> {
  readonly #session: SessionContext;
  readonly #sender: RequestSender;
  #relay: RequestRelay<PlainRequest> | undefined;
  /** The first request of each kind, also of those that have no pattern. */
  #kinds: PlainRequest[] | undefined;
  #lastFacts: StatementFacts | undefined;
  /** The number of requests that were neither relayed nor learned. */
  #misses = 0;

  constructor(session: SessionContext, sender: RequestSender) {
    this.#session = session;
    this.#sender = sender;
  }

  /** The session has sent this request itself. `bytes` are its messages, as the client sent them. */
  sent(request: PlainRequest, bytes: Uint8Array): void {
    if (seesEachRequest(this.#session)) return;
    // Only whole transactions are relayed, so their BEGIN must be known.
    if (request.stage !== OUTSIDE && !this.#kinds?.some(({ facts }) => begins(facts))) {
      if (this.#misses < MISSES_MIN) this.#misses++;
      return;
    }
    if (this.#misses >= MISSES_MAX) this.forget();
    const mayComeAgain = request.facts === this.#lastFacts || this.#misses >= MISSES_MIN;
    this.#lastFacts = request.facts;
    if (!mayComeAgain || !this.#learn(request, bytes)) this.#misses++;
    if (this.#relay !== undefined) this.#session.relay(this.#relay);
  }

  /**
   * The request cannot be sent yet. Returns whether the relay keeps it until the session has a connection. Such a read
   * is learned at once, as that takes less time than reading it again.
   */
  waits(request: PlainRequest, bytes: Uint8Array): boolean {
    const { cache, nodes, replies, router, stream } = this.#session;
    const { facts, link, stage, next } = request;
    if (!nodes.areShared || link.connection !== "sound" || !stream.isReadingLast) return false;
    if (stage !== OUTSIDE || next !== OUTSIDE) return false;
    if (cache !== undefined || seesEachRequest(this.#session)) return false;
    const grounds = router.groundsOf(facts);
    if (grounds === undefined) return false;
    this.#learn(request, bytes);
    const kind = this.#kindOf(request);
    if (kind?.link !== link || this.#relay?.keepWaiting(kind, bytes, grounds) !== true)
      return false;
    kind.why = request.why;
    replies.isSteady = true;
    this.#session.relay(this.#relay);
    return true;
  }

  /** The request has had its usual answer, so its `next` is known. Its kind gets the result of this decision. */
  answered(request: PlainRequest): void {
    const kind = this.#kindOf(request);
    if (kind?.link !== request.link) return;
    kind.why = request.why;
    kind.next = request.next;
    kind.grounds = request.grounds;
  }

  /** Frees what was learned. The relay must not be in use. */
  forget(): void {
    this.#relay = this.#kinds = undefined;
    this.#misses = 0;
  }

  #kindOf(request: PlainRequest): PlainRequest | undefined {
    if (this.#kinds === undefined) return undefined;
    const statement = statementOf(request);
    for (const kind of this.#kinds) {
      if (kind.stage === request.stage && statementOf(kind) === statement) return kind;
    }
    return undefined;
  }

  #learn(request: PlainRequest, bytes: Uint8Array): boolean {
    const session = this.#session;
    const { sql, facts, stage, unit } = request;
    if (this.#kinds?.length === KINDS_MAX || this.#kindOf(request) !== undefined) return false;
    const grounds = stage === OUTSIDE ? session.router.groundsOf(facts) : request.grounds;
    if (bytes.length > RELAYED_SIZE_MAX || grounds === undefined) return false;
    if (unit !== undefined && !this.#staysOnNode(unit)) return false;
    if (this.#kinds === undefined) this.#kinds = [request];
    else this.#kinds.push(request);
    const form = unit?.request ?? session.router.patternOf(sql);
    if (form === undefined) return false;
    this.#relay ??= new RequestRelay({
      host: this,
      client: session.ports.client,
      isShared: session.nodes.areShared,
      reportsEachRead: session.cache !== undefined,
    });
    this.#relay.learn(request, bytes, form, unit?.statement.shared?.name);
    return true;
  }

  /**
   * Whether the node may have the statement for the next such request. Other relayed requests replace the
   * unnamed statement, and a shared connection keeps only those with a name of pgpool.
   */
  #staysOnNode({ request, statement }: NonNullable<PlainRequest["unit"]>): boolean {
    if (request.parse !== undefined || statement.shared !== undefined) return true;
    return statement.name !== "" && !this.#session.nodes.areShared;
  }

  // ---------------------------------------------------------------- what the relay asks for

  check(request: PlainRequest): RouteGrounds | undefined {
    const { replies, router, stream, primaryLink } = this.#session;
    const { facts, link, stage, grounds } = request;
    if (!replies.isSteady || !stream.isAtRest || seesEachRequest(this.#session)) return undefined;
    if (replies.links[link.id] !== link || link.connection !== "sound") return undefined;
    if (!this.#sender.mayRepeat(request)) return undefined;
    // The BEGIN has gone to the primary alone, so routing sends all plain statements there.
    if (stage !== OUTSIDE)
      return link === primaryLink && grounds === router.currentGrounds ? grounds : undefined;
    if (router.knownNode(facts) !== link.id) return undefined;
    request.why = router.knownReason(facts) ?? request.why;
    return router.groundsOf(facts);
  }

  hold({ link }: PlainRequest): boolean {
    const { nodes, ports } = this.#session;
    return ports.leases?.hold(nodes.only(link)) ?? true;
  }

  hasShared({ unit, link }: PlainRequest): boolean {
    return unit !== undefined && keptVerdict(this.#session, unit.statement, link) === "same";
  }

  note(request: PlainRequest, bytes: Uint8Array): RepetitionCounter | undefined {
    const { cache, nodes, ports } = this.#session;
    const { facts, link, why, unit } = request;
    const sql = sqlOf(request, bytes);
    const label = unit === undefined ? "" : "Execute";
    cache?.sent(facts, nodes.only(link));
    ports.notes.statement(sql);
    ports.notes.sent(link, label, sql, facts, why);
    return cache === undefined ? ports.notes.counterOf?.(link, label, sql, facts, why) : undefined;
  }

  noteLast(request: PlainRequest, bytes: Uint8Array): void {
    this.#session.ports.notes.setLastStatement?.(request.link, sqlOf(request, bytes));
  }

  replaceUnnamed(request: PlainRequest, isOver: boolean): void {
    this.#sender.replaceUnnamed(request);
    // A shared connection may be back in its pool, which the session was not told. Then a Bind repeats the Parse.
    if (isOver && this.#session.nodes.areShared) request.unit?.statement.moveAway(request.link);
  }

  ran(request: PlainRequest): void {
    this.#sender.ran(request);
  }

  stall(bytes: Uint8Array): void {
    this.#session.stream.readAgain(bytes);
  }

  expect(request: PlainRequest, bytes: Uint8Array): void {
    const { replies, unanswered } = this.#session;
    const { link } = request;
    this.#sender.expect(request);
    replies.isMidRequest = false;
    link.touched = true;
    unanswered.begin(true);
    if (link !== replies.primaryLink) unanswered.add(bytes, 0, bytes.length);
  }

  slowDown(who: "node" | "client"): void {
    if (who === "node") this.#session.stream.pauseForNodes();
    else this.#session.replies.pauseForClient();
  }
}

const sqlOf = ({ sql, unit }: PlainRequest, bytes: Uint8Array): string =>
  unit === undefined ? text(bytes, 5, bytes.length - 1) : sql;
