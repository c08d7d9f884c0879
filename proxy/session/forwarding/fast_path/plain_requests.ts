/**
 * Sends stateless statements as whole requests when no response is pending. They change only the
 * transaction state, so each needs one routing decision, one write and one `PendingResponse`.
 * `Responses` forwards a success response whole. Any other response falls back to per-message
 * handling.
 */
import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { otherNodesSql, type Protocol } from "../../../routing/route.ts";
import type { RouteReason } from "../../../routing/routes.ts";
import { OUTSIDE, type Presence, type Stage, stageOf } from "../../../routing/stage.ts";
import type { SessionContext } from "../../handler/ports.ts";
import { FAILED, IDLE, IN_TRANSACTION, type NodeLink } from "../../protocol/due_response.ts";
import { begins, isPlainByText, mayUseNames, setsLocally } from "../../protocol/effects.ts";
import { endOfText, text } from "../../protocol/messages.ts";
import {
  executionAt,
  type StatementRequest,
  statementRequestAt,
} from "../../protocol/statement_request.ts";
import { endsTransaction } from "../../protocol/transaction_ends.ts";
import type { ClientNames } from "../../statements/client_names.ts";
import { isBoundAsText } from "../../statements/parameters.ts";
import { renamed } from "../../statements/shared_statements.ts";
import { Prepared } from "../../statements/statements.ts";
import { keptVerdict } from "../prepared/column_check.ts";
import type { Questions } from "../questions.ts";
import { KNOWN_SIZE_MAX, type KnownRequest } from "./known_requests.ts";
import type { PlainRequest, RequestSender } from "./plain_request.ts";
import { RecentParses } from "./recent_parses.ts";
import { RepeatedRequests } from "./repeated_requests.ts";
import {
  expectMessages,
  noteAnswered,
  noteRunning,
  noteUse,
  replaceUnnamed,
} from "./request_notes.ts";

/**
 * `sent`: sent, or queued on the fast path. `waits`: must wait. `asks`: retried after an internal
 * query. `usual`: handled message by message.
 */
export type Outcome = "sent" | "waits" | "asks" | "usual";

export class PlainRequests implements RequestSender {
  readonly session: SessionContext;
  readonly names: ClientNames;
  readonly #questions: Questions;
  readonly #recent = new RecentParses();
  /** The last request, unless it was a Query with no effect on the session. */
  #sent: PlainRequest | undefined;
  /** The reason of the last decision. */
  #why: RouteReason = "read";
  /** Offset after the last batch's Sync. */
  end = 0;
  readonly repeated: RepeatedRequests;

  constructor(session: SessionContext, names: ClientNames, questions: Questions) {
    this.session = session;
    this.names = names;
    this.#questions = questions;
    this.repeated = new RepeatedRequests(session, this);
  }

  /** False if an observer or the query cache needs each message. */
  get #isPossible(): boolean {
    const { observer, cache } = this.session;
    return observer === undefined && cache?.keepsResults !== true && this.#isAtRest;
  }

  /** Whether no response is pending and nothing is open that could affect a read. */
  get isQuiet(): boolean {
    return !this.session.transaction.isOpen && this.#isAtRest;
  }

  /** Like `isIdle`, but allows an open transaction that has not failed. */
  get #isAtRest(): boolean {
    const { replies, router, segment, copyIn, transaction } = this.session;
    const inTransaction = transaction.isOpen;
    if (!replies.empty || segment.discarding || (inTransaction && !router.isInPlainTransaction))
      return false;
    if (router.questions.areOpen || !router.standardStrings || this.names.statements.hasBySql)
      return false;
    if (copyIn.mayRead || this.names.own !== undefined) return false;
    for (const link of replies.links) {
      if (link === undefined) continue;
      if (link.inSegment || (link.status !== IDLE && !inTransaction)) return false;
      if (inTransaction && (link.status === FAILED || link.connection !== "sound")) return false;
    }
    return true;
  }

  isPlainRead({ isPlainRead, calledFunctions }: StatementFacts): boolean {
    return isPlainRead && (calledFunctions.length === 0 || !this.session.router.mindsCalls);
  }

  /** Whether the statement can be sent as a whole in this stage. */
  #isPlain(facts: StatementFacts, stage: Stage): boolean {
    if (changesNothing(facts, stage)) return this.isPlainRead(facts);
    const { cache, ports, router } = this.session;
    if (cache !== undefined || router.mindsWrites) return false;
    if (!facts.isPlain) {
      if (!isPlainByText(facts) || (stage === OUTSIDE && setsLocally(facts))) return false;
      return router.plain.areHarmless(facts.runs);
    }
    if (begins(facts)) return stage === OUTSIDE && ports.leases?.refusesBlocks !== true;
    return stage !== OUTSIDE || !endsTransaction(facts);
  }

  get #stage(): Stage {
    const { primaryLink, replies, router, transaction } = this.session;
    if (!transaction.isOpen) return OUTSIDE;
    const reader = replies.links[router.loadBalanceNode ?? primaryLink.id];
    const onReader = reader === primaryLink ? "none" : this.#presenceOn(reader);
    return stageOf(router.session, primaryLink.id, this.#presenceOn(primaryLink), onReader);
  }

  #presenceOn(link: NodeLink | undefined): Presence {
    if (link === undefined || link.status === IDLE) return "none";
    return this.session.nodes.unbegun?.has(link) === true ? "unbegun" : "begun";
  }

  /** Looks up the request in the shared cache if it fills `bytes`. A hit avoids SQL analysis. */
  knownAt(bytes: Uint8Array, at: number, end: number): KnownRequest | undefined {
    const { cache, router } = this.session;
    if (at > 0 || end < bytes.length || cache?.keepsResults === true) return undefined;
    const known = router.standardStrings ? router.commonRequests.find(bytes) : undefined;
    return known?.isMeantIn(router.encoding) ? known : undefined;
  }

  /** Handles a Query. */
  query(sql: string, facts: StatementFacts, bytes: Uint8Array, at: number, end: number): Outcome {
    if (!this.#isPossible) return "usual";
    const stage = this.#stage;
    if (!this.#isPlain(facts, stage)) return "usual";
    const links = this.#decide(facts, sql, "simple");
    if (typeof links === "string") return links;
    const request = this.#requestOf(sql, facts, links, stage, undefined);
    if (at === 0 && begins(facts) && isLastRequest(bytes, end))
      this.repeated.opens(request, bytes, end);
    if (!this.#isWhole(request)) return this.#learnOnly(request, bytes, at, end);
    return this.#send(request, bytes, at, end);
  }

  /**
   * Handles a Parse or Bind at `at` with the following messages up to Sync. `end` is then the end of the
   * Sync.
   */
  unit(bytes: Uint8Array, at: number): Outcome {
    if (!this.#isPossible) return "usual";
    const request = statementRequestAt(bytes, at);
    if (request === undefined && at === 0) this.#noteOpening(bytes);
    const statement = request && this.#statementOf(request, bytes);
    if (request === undefined || statement === undefined) return "usual";
    const { sql, facts } = statement;
    const stage = this.#stage;
    if (statement === this.#toPrepare || !this.#isPlain(facts, stage)) return "usual";
    const links = this.#decide(facts, sql, "extended");
    if (typeof links === "string") return links;
    const plain = this.#requestOf(sql, facts, links, stage, { request, statement });
    if (!this.#isWhole(plain)) return this.#learnOnly(plain, bytes, at, request.end);
    const { link } = plain;
    this.end = request.end;
    if (request.parse === undefined && !statement.on.includes(link)) {
      const { nodes } = this.session;
      // Whether the statement is prepared is known only after acquiring a connection.
      if (statement.shared !== undefined && !nodes.mayFollow(link.alone, link))
        return this.#wait(plain, bytes, at, request.end);
      if (keptVerdict(this.session, statement, link) !== "same") {
        this.#toPrepare = statement;
        return "usual";
      }
    }
    return this.#send(plain, bytes, at, request.end);
  }

  /** The bytes may be a BEGIN without a Sync, and one request. */
  #noteOpening(bytes: Uint8Array): void {
    const request = this.session.transaction.isOpen ? undefined : executionAt(bytes, 0);
    if (request === undefined || !isLastRequest(bytes, request.end)) return;
    const statement = this.#statementOf(request, bytes);
    if (statement === undefined) return;
    const { sql, facts } = statement;
    if (!begins(facts) || !this.#isPlain(facts, OUTSIDE)) return;
    const links = this.#decide(facts, sql, "extended");
    if (typeof links === "string") return;
    const begin = this.#requestOf(sql, facts, links, OUTSIDE, { request, statement });
    this.repeated.opens(begin, bytes, request.end);
  }

  lastRun(bytes: Uint8Array, stage: Stage): PlainRequest | undefined {
    const request = statementRequestAt(bytes, 0);
    const statement = request && this.#statementOf(request, bytes);
    const portal = this.names.portals.get("");
    if (!request || !statement || portal?.statement !== statement) return undefined;
    const { sql, facts } = statement;
    if (facts.statement.kind === "transaction" || !this.#isPlain(facts, stage)) return undefined;
    this.session.router.plain.noteDecided();
    this.#why = portal.why;
    return this.#requestOf(sql, facts, portal.links, stage, { request, statement });
  }

  #requestOf(
    sql: string,
    facts: StatementFacts,
    links: readonly NodeLink[],
    stage: Stage,
    unit: PlainRequest["unit"],
  ): PlainRequest {
    const { nodes, primaryLink, router } = this.session;
    const link = nodes.mainOf(links);
    // Routing may have created new cache dependencies, which must expire with these functions'
    // metadata.
    router.plain.areHarmless(facts.runs);
    const next = changesNothing(facts, stage) ? OUTSIDE : undefined;
    const grounds =
      stage === OUTSIDE
        ? undefined
        : router.plain.groundsInTransaction(facts, link !== primaryLink);
    return { sql, facts, links, link, why: this.#why, unit, stage, next, grounds };
  }

  /** Whether one server gets the request, and nothing else. */
  #isWhole({ links, link }: PlainRequest): boolean {
    return links.length === 1 && this.session.nodes.unbegun?.has(link) !== true;
  }

  /**
   * Uses the general path, but learns the route so that the next such request can use the fast
   * path.
   */
  #learnOnly(request: PlainRequest, bytes: Uint8Array, at: number, end: number): Outcome {
    if (at === 0 && end === bytes.length) this.repeated.sent(request, bytes);
    return "usual";
  }

  #send(request: PlainRequest, bytes: Uint8Array, at: number, end: number): Outcome {
    const { cache, nodes, out, ports } = this.session;
    const { sql, facts, link, why, unit } = request;
    if (end < bytes.length && endsTransaction(facts)) return "usual"; // more may follow it at once (`Pipeline`)
    if (cache?.mayGo(facts) === false) return "asks";
    if (!nodes.mayFollow(link.alone, link)) return this.#wait(request, bytes, at, end);
    replaceUnnamed(this, request);
    cache?.sent(facts, link.alone);
    ports.notes.statement(sql);
    if (unit?.request.parse) ports.notes.sent(link, "Parse", sql, facts, why);
    if (unit !== undefined) ports.notes.sent(link, "Bind", sql, facts, why);
    ports.notes.sent(link, unit === undefined ? "" : "Execute", sql, facts, why);
    this.expect(request);
    if (unit?.statement.shared === undefined) out.pass(link, at, end);
    else {
      const { nameAt } = unit.request;
      const { nameThere } = unit.statement;
      out.put(link.alone, renamed(bytes.subarray(at, end), nameAt - at, nameThere), end);
    }
    if (at === 0 && end === bytes.length) this.repeated.sent(request, bytes);
    return "sent";
  }

  #wait(request: PlainRequest, bytes: Uint8Array, at: number, end: number): Outcome {
    const isAlone = at === 0 && end === bytes.length;
    return isAlone && this.repeated.waits(request, bytes) ? "sent" : "waits";
  }

  expect(request: PlainRequest): void {
    const { replies } = this.session;
    const { facts, links, link, stage, unit } = request;
    if (unit === undefined) replies.expect("Query", link, links, facts).form = "plain";
    else replies.expect("Sync", link, links, undefined).form = "unit";
    noteUse(request);
    if (changesNothing(facts, stage)) {
      this.#sent = unit === undefined ? undefined : request;
      replies.plainStatus = IDLE;
      return;
    }
    this.#sent = request;
    const staysOpen = stage !== OUTSIDE && !endsTransaction(facts);
    replies.plainStatus = begins(facts) || staysOpen ? IN_TRANSACTION : IDLE;
    noteRunning(this, request);
  }

  /** Called when the last request has succeeded. */
  answered(): void {
    const { router, cache } = this.session;
    const request = this.#sent;
    if (request === undefined || changesNothing(request.facts, request.stage)) {
      router.noteReady("I");
      cache?.noteSelect();
      return;
    }
    if (request.unit === undefined) this.#sent = undefined; // its text may be long
    noteAnswered(this, request);
  }

  /** Completes the route of a stateless request, unless more of the request is waiting. */
  drained(): void {
    if (!this.repeated.awaitsAnswer || !this.session.stream.isAtRest || !this.#isAtRest) return;
    if (this.repeated.answered(this.#stage)) this.noteSteady();
  }

  /** The last request was effectively stateless, so the next may use the fast path. */
  noteSteady(): void {
    const { replies } = this.session;
    replies.isSteady = replies.links.every((link) => link?.hasReadAll !== false);
    this.repeated.resume();
  }

  /** In a transaction the state of the session was checked at the BEGIN. */
  mayRepeat(facts: StatementFacts, stage: Stage): boolean {
    if (stage === OUTSIDE && (this.session.transaction.isOpen || !this.#isPossible)) return false;
    return this.#isPlain(facts, stage);
  }

  isNamed(statement: Prepared, isDescribed: boolean): boolean {
    return this.#named(statement.name, isDescribed) === statement;
  }

  /**
   * A statement that must be re-prepared on another node. Its Bind stays on the general path across
   * retries: with `strict`, each routing decision runs a query, so routing one Bind twice would
   * loop forever.
   */
  #toPrepare: Prepared | undefined;

  /** Frees the cached requests. Requires that no response is pending. */
  forget(): void {
    this.#sent = undefined;
    this.#recent.clear();
    this.repeated.forget();
  }

  /** Cached Parse messages may now decode differently. */
  encodingChanged(): void {
    this.#recent.clear();
  }

  /** Called after a Bind on the general path. */
  bound(): void {
    this.#toPrepare = undefined;
  }

  /**
   * Caches an unnamed Parse from the general path, so that an identical one can be sent as a batch.
   */
  parsed(statement: Prepared): void {
    const { facts } = statement;
    if (facts.isPlain || isPlainByText(facts)) this.#recent.add(statement);
  }

  #statementOf(
    { parse, nameAt, valuesAt, describes, end }: StatementRequest,
    bytes: Uint8Array,
  ): Prepared | undefined {
    if (parse === undefined)
      return this.#named(
        nameAt + 1 === valuesAt ? "" : text(bytes, nameAt, valuesAt - 1),
        describes,
      );
    const recent = this.#recent.find(bytes, parse.at, parse.end);
    return (
      recent ?? this.#firstParse(bytes, parse.at, parse.end, this.knownAt(bytes, parse.at, end))
    );
  }

  /** The statement of an uncached unnamed Parse, if it is stateless. */
  #firstParse(
    bytes: Uint8Array,
    at: number,
    end: number,
    known: KnownRequest | undefined,
  ): Prepared | undefined {
    const { cache, ports, router } = this.session;
    const sqlEnd = endOfText(bytes, at + 6, end);
    if (sqlEnd < 0 || end - at > KNOWN_SIZE_MAX || cache !== undefined) return undefined;
    // `ClientParses` may need to look up the parameter types.
    if (ports.statements !== undefined && !isBoundAsText(bytes, at, end)) return undefined;
    const sql = known?.sql ?? router.sqlIn(bytes, at + 6, sqlEnd);
    const facts = known?.facts ?? router.facts(sql);
    if (!this.#isPlain(facts, this.#stage) || otherNodesSql(facts) !== undefined) return undefined;
    const message = known?.parse ?? bytes.slice(at, end);
    return this.#addRecent(sql, facts, message, router.catalog.generation);
  }

  statementOf({ sql, facts }: KnownRequest, parse: Uint8Array, generation: number): Prepared {
    return (
      this.#recent.find(parse, 0, parse.length) ?? this.#addRecent(sql, facts, parse, generation)
    );
  }

  #addRecent(sql: string, facts: StatementFacts, message: Uint8Array, generation: number) {
    const serial = this.names.nextSerial();
    const statement = new Prepared({
      name: "",
      sql,
      facts,
      message,
      links: [],
      why: "read",
      serial,
    });
    statement.generation = generation;
    this.#recent.add(statement);
    return statement;
  }

  /** The named statement, if it is confirmed and its Bind needs no internal query. */
  #named(name: string, isDescribed: boolean): Prepared | undefined {
    const statement = this.names.statements.parsed(name);
    if (statement === undefined) return undefined;
    const isKnown = statement.state === "confirmed" && statement.origin === "parse";
    // A client that describes a named statement must get the same columns as before.
    const lacksColumns = isDescribed && name !== "" && statement.columns === undefined;
    return isKnown && !lacksColumns ? statement : undefined;
  }

  /** The nodes for the statement; "usual" when one of them lacks the transaction, or when further nodes have it. */
  #decide(
    facts: StatementFacts,
    sql: string,
    protocol: Protocol,
  ): readonly NodeLink[] | "asks" | "usual" {
    const { router, nodes, nodeTransactions, primaryLink } = this.session;
    // The arguments of a function may name prepared statements, which the node would need.
    if (facts.runs.length > 0 && mayUseNames(facts, sql)) return "usual";
    const route = router.plain.decide(facts, sql, protocol);
    if (route.kind === "ask") {
      // Routing again would treat the lookup as already sent.
      this.#questions.first(route, protocol, true);
      return "asks";
    }
    if (route.kind !== "nodes" || route.nodes.length > 2) return "usual";
    this.#why = route.why;
    const chosen = nodes.linksOf(route.nodes);
    const links = nodeTransactions.withFormerReaders(facts, route.why, chosen);
    if (links !== chosen || links.length !== route.nodes.length) return "usual";
    if (links.length > 1 && !links.includes(primaryLink)) return "usual";
    for (const link of links) if (link.status !== primaryLink.status) return "usual";
    return links;
  }

  takenApart(): void {
    if (this.#sent?.unit !== undefined) expectMessages(this, this.#sent);
  }
}

/**
 * Whether exactly one extended-protocol statement follows `at`, within the fast path's size limit.
 */
const isLastRequest = (bytes: Uint8Array, at: number): boolean =>
  bytes.length <= KNOWN_SIZE_MAX && statementRequestAt(bytes, at)?.end === bytes.length;

/** Whether the session need not record the statement. */
const changesNothing = ({ isPlainRead }: StatementFacts, stage: Stage): boolean =>
  isPlainRead && stage === OUTSIDE;
