/**
 * Sends plain reads as whole requests, outside of a transaction and while no other answer is expected.
 * Such a read does not change the session. So there is one routing decision for the request, its bytes are
 * sent unchanged, and one `DueResponse` stands for all its messages. `Replies` passes on the usual answer
 * as a whole. After any other answer each message of the request is handled alone, as usual.
 */
import type { StatementFacts } from "../../core/sql/facts.ts";
import type { Protocol } from "../routing/route.ts";
import type { RouteReason } from "../routing/routes.ts";
import type { ClientNames } from "./client_names.ts";
import { IDLE, type NodeLink } from "./due_response.ts";
import { text } from "./messages.ts";
import type { SessionContext } from "./ports.ts";
import type { Questions } from "./questions.ts";
import { RecentParses } from "./recent_parses.ts";
import { type ReadSender, RepeatedReads, type SentRead } from "./repeated_reads.ts";
import { type StatementRequest, statementRequestAt } from "./statement_request.ts";
import { Portal, type Prepared } from "./statements.ts";

/**
 * The result for a request: it was sent; it must wait; a question was sent first, and the request is read
 * again after the answer; or its messages are handled one by one.
 */
export type Outcome = "sent" | "waits" | "asks" | "usual";

export class PlainRequests implements ReadSender {
  readonly #session: SessionContext;
  readonly #names: ClientNames;
  readonly #questions: Questions;
  readonly #recent = new RecentParses();
  /** The last read in the extended protocol. */
  #sent: SentRead | undefined;
  /** The reason of the last decision. */
  #why: RouteReason = "read";
  readonly repeated: RepeatedReads;

  constructor(session: SessionContext, names: ClientNames, questions: Questions) {
    this.#session = session;
    this.#names = names;
    this.#questions = questions;
    this.repeated = new RepeatedReads(session, this);
  }

  /** No observer must see each message, and the query cache need not. */
  get #isPossible(): boolean {
    const { observer, cache } = this.#session;
    return observer === undefined && cache?.keepsResults !== true && this.isQuiet;
  }

  /** Whether no answer is expected, and the session has begun nothing on which a read could depend. */
  get isQuiet(): boolean {
    const session = this.#session;
    const { replies, router } = session;
    if (!replies.empty || session.inTransaction || session.segment.discarding) return false;
    if (router.questions.areOpen || !router.standardStrings || this.#names.statements.hasBySql)
      return false;
    if (session.copyIn.links.length > 0 || this.#names.own !== undefined) return false;
    for (const link of replies.links) {
      if (link !== undefined && (link.inSegment || link.status !== IDLE)) return false;
    }
    return true;
  }

  isPlain({ isPlainRead, calledFunctions }: StatementFacts): boolean {
    return isPlainRead && (calledFunctions.length === 0 || !this.#session.router.mindsCalls);
  }

  /** Handles a Query. */
  query(sql: string, facts: StatementFacts, bytes: Uint8Array, at: number, end: number): Outcome {
    if (!this.#isPossible || !this.isPlain(facts)) return "usual";
    const links = this.#decide(facts, sql, "simple");
    if (links === "asks") return links;
    const link = links?.[0];
    if (links === undefined || link === undefined) return "usual";
    const session = this.#session;
    if (session.cache?.mayGo(facts) === false) return "asks";
    if (!session.nodes.mayFollow(links, link)) return "waits";
    this.#send({ sql, facts, link, why: this.#why, unit: undefined }, bytes, at, end);
    return "sent";
  }

  /**
   * Handles a Parse or Bind at `at` with the following messages up to Sync. `end` is then the end of the
   * Sync.
   */
  unit(bytes: Uint8Array, at: number): Outcome {
    if (!this.#isPossible) return "usual";
    const unit = statementRequestAt(bytes, at);
    const statement = unit && this.#statementOf(unit, bytes);
    if (unit === undefined || statement === undefined || !this.isPlain(statement.facts))
      return "usual";
    if (statement === this.#toBring) return "usual";
    const { sql, facts } = statement;
    const links = this.#decide(facts, sql, "extended");
    if (links === "asks") return links;
    const link = links?.[0];
    if (links === undefined || link === undefined) return "usual";
    if (unit.parse === undefined && !statement.on.includes(link)) {
      this.#toBring = statement;
      return "usual";
    }
    const session = this.#session;
    if (session.cache?.mayGo(facts) === false) return "asks";
    if (!session.nodes.mayFollow(links, link)) return "waits";
    const read = { sql, facts, link, why: this.#why, unit: { request: unit, statement } };
    this.#send(read, bytes, at, unit.end);
    return "sent";
  }

  #send(read: SentRead, bytes: Uint8Array, at: number, end: number): void {
    const { cache, nodes, out, ports } = this.#session;
    const { sql, facts, link, why, unit } = read;
    this.replaceUnnamed(read);
    cache?.sent(facts, nodes.only(link));
    ports.notes.statement(sql);
    if (unit?.request.parse) ports.notes.sent(link, "Parse", sql, facts, why);
    if (unit !== undefined) ports.notes.sent(link, "Bind", sql, facts, why);
    ports.notes.sent(link, unit === undefined ? "" : "Execute", sql, facts, why);
    this.expect(read);
    out.pass(link, at, end);
    if (at === 0 && end === bytes.length) this.repeated.sent(read, bytes);
  }

  /** A Query makes PostgreSQL forget the unnamed statement, and a Parse replaces it. */
  replaceUnnamed({ link, why, unit }: SentRead): void {
    const { statements } = this.#names;
    if (unit === undefined) statements.delete("");
    else if (unit.request.parse !== undefined) {
      unit.statement.parsedAnew(this.#session.nodes.only(link), why);
      statements.set("", unit.statement);
    }
  }

  expect(read: SentRead): void {
    const { nodes, replies } = this.#session;
    const { facts, link, unit } = read;
    if (unit === undefined) replies.expect("Query", link, nodes.only(link), facts).form = "plain";
    else {
      replies.expect("Sync", link, nodes.only(link), undefined).form = "unit";
      this.#sent = read;
    }
  }

  mayRepeat({ facts, link, unit }: SentRead): boolean {
    if (!this.#isPossible || !this.isPlain(facts)) return false;
    if (unit === undefined || unit.request.parse !== undefined) return true;
    const { statement } = unit;
    return this.#named(statement.name) === statement && statement.on.includes(link);
  }

  /**
   * A statement that must be prepared on another node for its next Bind. That Bind is handled as usual,
   * however often it must wait. With `strict` each decision asks again, and two decisions for one Bind
   * would never end.
   */
  #toBring: Prepared | undefined;

  /** A Bind was handled as usual. */
  bound(): void {
    this.#toBring = undefined;
  }

  /** The end of the unit that was sent last. */
  get end(): number {
    return this.#sent?.unit?.request.end ?? 0;
  }

  /** An unnamed Parse was handled as usual. The next one with the same bytes can be sent as a unit. */
  parsed(statement: Prepared): void {
    if (statement.facts.isPlainRead) this.#recent.add(statement);
  }

  #statementOf(
    { parse, nameAt, valuesAt }: StatementRequest,
    bytes: Uint8Array,
  ): Prepared | undefined {
    if (parse !== undefined) return this.#recent.find(bytes, parse.at, parse.end);
    return this.#named(nameAt + 1 === valuesAt ? "" : text(bytes, nameAt, valuesAt - 1));
  }

  /** The statement of this name, if a server has confirmed it and its Bind can be sent unchanged. */
  #named(name: string): Prepared | undefined {
    const statement = this.#names.statements.parsed(name);
    if (statement === undefined) return undefined;
    const isKnown = statement.state === "confirmed" && statement.origin === "parse";
    // A client that describes a named statement must get the same columns as before.
    const isDescribed = name === "" || statement.columns !== undefined;
    return isKnown && isDescribed && statement.shared === undefined ? statement : undefined;
  }

  /** The one node for the statement; undefined when there are several. */
  #decide(
    facts: StatementFacts,
    sql: string,
    protocol: Protocol,
  ): readonly NodeLink[] | "asks" | undefined {
    const route = this.#session.router.decidePlain(facts, sql, protocol);
    if (route.kind === "ask") {
      // A second decision would see that the question was just sent.
      this.#questions.first(route, protocol, true);
      return "asks";
    }
    if (route.kind !== "nodes" || route.nodes.length !== 1) return undefined;
    this.#why = route.why;
    return this.#session.nodes.linksOf(route.nodes);
  }

  /** The answers to the messages of the unit are expected one by one from now on. */
  takenApart(): void {
    if (this.#sent?.unit === undefined) return;
    const { nodes, replies } = this.#session;
    const { link } = this.#sent;
    const { request, statement } = this.#sent.unit;
    const links = nodes.only(link);
    if (request.parse !== undefined) {
      statement.state = "sent";
      replies.expect("Parse", link, links, statement);
    }
    const portal = new Portal("", statement, links, statement.why, 0);
    this.#names.portals.set("", portal);
    replies.expect("Bind", link, links, portal);
    if (request.describes) replies.expect("Describe", link, links, portal);
    replies.expect("Execute", link, links, statement);
  }
}
