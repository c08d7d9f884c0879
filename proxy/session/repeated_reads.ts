/**
 * Notices that a client repeats a simple read. After the usual answer to such a read the session is as it was
 * before, so the next read of the same kind goes to the same node without another decision (`RelayedRead`).
 * This holds as long as nothing else has happened to the session, and the cluster and the rules for routing
 * are the same.
 */
import type { StatementFacts } from "../../core/sql/facts.ts";
import type { RouteReason } from "../routing/routes.ts";
import type { NodeLink } from "./due_response.ts";
import { text } from "./messages.ts";
import type { SessionContext } from "./ports.ts";
import {
  RELAYED_SIZE_MAX,
  RelayedRead,
  type RelayHost,
  type RepetitionCounter,
} from "./relayed_read.ts";
import type { RouteGrounds } from "./remembered_routes.ts";
import { queryPattern, type RequestPattern } from "./request_pattern.ts";
import type { StatementRequest } from "./statement_request.ts";

/** A read that was sent to one node. */
export type SentRead = {
  readonly sql: string;
  readonly facts: StatementFacts;
  readonly link: NodeLink;
  readonly why: RouteReason;
};

const nothing = new Uint8Array(0);

/** Whether the query cache or the log needs each read. */
const seesEachRead = ({ cache, ports }: SessionContext): boolean =>
  cache?.mustSeeReads === true || ports.notes.areLogged === true;

export class RepeatedReads {
  readonly #session: SessionContext;
  /** The facts of the last read. A read is only relayed when the one before was like it. */
  #last: StatementFacts | undefined;

  constructor(session: SessionContext) {
    this.#session = session;
  }

  /** This Query was sent. */
  query(read: SentRead): void {
    if (read.sql.length > RELAYED_SIZE_MAX || !this.#isRepeated(read)) return;
    const words = this.#session.router.patternOf(read.sql)?.bytes;
    if (words !== undefined) this.#relay(read, queryPattern(words), nothing);
  }

  /** This request of the extended protocol was sent, which is in `bytes`. */
  request(read: SentRead, bytes: Uint8Array, request: StatementRequest): void {
    const { parse, bindAt, valuesAt, bindEnd, end } = request;
    const isAll = (parse?.at ?? bindAt) === 0 && end === bytes.length;
    if (!isAll || end > RELAYED_SIZE_MAX || !this.#isRepeated(read)) return;
    // The next shared connection may lack the statement.
    if (parse === undefined && this.#session.nodes.areShared) return;
    const pattern = { text: undefined, bindAt, headSize: valuesAt, tailSize: end - bindEnd };
    this.#relay(read, pattern, bytes);
  }

  #isRepeated({ facts }: SentRead): boolean {
    const isLike = this.#last === facts;
    this.#last = facts;
    const session = this.#session;
    return isLike && !seesEachRead(session) && session.router.groundsOf(facts) !== undefined;
  }

  #relay(read: SentRead, pattern: RequestPattern, request: Uint8Array): void {
    const session = this.#session;
    const relayed = new RelayedRead({
      host: new SessionRelayHost(session, read, pattern.text !== undefined),
      request,
      pattern,
      link: read.link,
      client: session.ports.client,
      isShared: session.nodes.areShared,
      reportsEachRead: session.cache !== undefined,
    });
    session.relay(relayed);
  }
}

/** Does in the session what `RelayedRead` leaves out while it can. */
class SessionRelayHost implements RelayHost {
  readonly #session: SessionContext;
  readonly #links: readonly NodeLink[];
  readonly #read: SentRead;
  readonly #isQuery: boolean;

  constructor(session: SessionContext, read: SentRead, isQuery: boolean) {
    this.#session = session;
    this.#links = session.nodes.only(read.link);
    this.#read = read;
    this.#isQuery = isQuery;
  }

  check(): RouteGrounds | undefined {
    const { replies, router, stream } = this.#session;
    const { facts, link } = this.#read;
    if (!replies.isSteady || !replies.empty || !stream.isAtRest || seesEachRead(this.#session))
      return undefined;
    return router.knownNode(facts) === link.id ? router.groundsOf(facts) : undefined;
  }

  hold(): boolean {
    return this.#session.ports.leases?.hold(this.#links) ?? true;
  }

  note(request: Uint8Array): RepetitionCounter | undefined {
    const { cache, ports } = this.#session;
    const { facts, link, why } = this.#read;
    const sql = this.#sqlOf(request);
    cache?.sent(facts, this.#links);
    ports.notes.statement(sql);
    ports.notes.sent(link, this.#isQuery ? "" : "Execute", sql, facts, why);
    const isOnlyCounted = cache === undefined && facts.counter === "select";
    return isOnlyCounted ? ports.notes.counterOf?.(link, why) : undefined;
  }

  noteLast(request: Uint8Array): void {
    this.#session.ports.notes.setLastStatement?.(this.#read.link, this.#sqlOf(request));
  }

  #sqlOf(request: Uint8Array): string {
    return this.#isQuery ? text(request, 5, request.length - 1) : this.#read.sql;
  }

  stall(request: Uint8Array): void {
    this.#session.stream.readAgain(request);
  }

  expect(request: Uint8Array): void {
    const { replies, unanswered } = this.#session;
    const { facts, link } = this.#read;
    const due = replies.expect(this.#isQuery ? "Query" : "Sync", link, this.#links, facts);
    due.form = this.#isQuery ? "plain" : "unit";
    replies.isMidRequest = false;
    link.touched = true;
    unanswered.begin(true);
    if (link !== replies.primaryLink) unanswered.add(request, 0, request.length);
  }

  slowDown(who: "node" | "client"): void {
    if (who === "node") this.#session.stream.pauseForNodes();
    else this.#session.replies.pauseForClient();
  }
}
