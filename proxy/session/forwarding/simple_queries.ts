/**
 * Runs the queries and function calls of the simple protocol: chooses their nodes, and ends the segment and
 * the transaction on other nodes as far as the query ends them.
 */
import { mayHoldOwn, type TextPart } from "../../../core/admin/in_text.ts";
import type { ProxyReason } from "../../../core/routing/reasons.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { withEqualSet } from "../../../core/sql/analysis/setting_statements.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { isQuestion } from "../handler/own_answers.ts";
import type { SessionContext } from "../handler/ports.ts";
import { FAILED, type NodeLink } from "../protocol/due_response.ts";
import { begins, forgets, isPlainByText, takesSnapshot } from "../protocol/effects.ts";
import { noEndOfText, queryMessage } from "../protocol/messages.ts";
import { columnsChanged } from "../statements/columns.ts";
import type { KeptAnswers } from "./cached/kept_answers.ts";
import { type CutQuery, cutForStandby } from "./cut_query.ts";
import { needOf } from "./emulated_server.ts";
import type { Extended } from "./extended.ts";
import { noteWhole, pipelineBehind } from "./pipeline_starts.ts";
import { isReset, RepeatedReset } from "./repeated_reset.ts";
import { restoreBehind } from "./restoring.ts";
import { beginLate } from "./unbegun_nodes.ts";

export class SimpleQueries {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly #kept: KeptAnswers | undefined;
  /** The waiting Query runs in parts. */
  #cut: CutQuery | undefined;
  /** Created lazily. */
  #repeatedReset: RepeatedReset | undefined;

  constructor(session: SessionContext, extended: Extended, kept: KeptAnswers | undefined) {
    this.#session = session;
    this.#extended = extended;
    this.#kept = kept;
  }

  /** `originalSql` is set if pgpool rewrote the query. */
  query(bytes: Uint8Array, at: number, end: number, said?: string): boolean {
    if (this.#cut !== undefined) return this.#runPart(this.#cut, bytes);
    const session = this.#session;
    const sql = session.router.sqlIn(bytes, at + 5, end - 1);
    if (bytes[end - 1] !== 0) return session.violation(noEndOfText);
    const facts = this.#extended.plain.knownAt(bytes, at, end)?.facts ?? this.#factsOf(sql);
    if (said === undefined) {
      if (facts.isPlain || isPlainByText(facts)) {
        const outcome = this.#extended.plain.query(sql, facts, bytes, at, end);
        if (outcome === "waits") return session.waitDrained();
        if (outcome !== "usual") return outcome === "sent";
      }
      if (session.nodes.areShared && isReset(facts, sql) && this.#isQuietForReset())
        return this.#reset(sql, facts, bytes, at, end);
      const parts = mayHoldOwn(facts) ? this.#extended.own.partsOf(sql, facts) : undefined;
      if (parts !== undefined) {
        if (!session.replies.empty) return session.waitDrained();
        return this.#answerParts(parts, sql, bytes);
      }
      const cut = cutForStandby(session, this.#extended.names, facts, sql);
      if (cut !== undefined) return this.#runPart(cut, bytes);
    }
    return this.#run(sql, facts, said ?? sql, at, end, bytes);
  }

  /**
   * Whether the session is idle, outside a transaction, and has no cache that must see the reset.
   */
  #isQuietForReset(): boolean {
    const { cache, router } = this.#session;
    router.questions.deciding(); // the last statement's lookups count as open until this call
    return cache === undefined && this.#extended.plain.isQuiet;
  }

  #hasNothingToReset({ statement }: StatementFacts): boolean {
    const { ports, router } = this.#session;
    const { statements } = this.#extended.names;
    const hasNames = statements.hasNamed || router.session.tracedTables.size > 0;
    return !(discardsAll(statement) && hasNames) && ports.leases?.isAsAtLogin === true;
  }

  /** A server runs the first such reset, which may change the role of a user who has `ALTER ROLE … SET role`. */
  #reset(sql: string, facts: StatementFacts, bytes: Uint8Array, at: number, end: number): boolean {
    const { ports, replies, router } = this.#session;
    this.#repeatedReset ??= new RepeatedReset(this.#session);
    const answer = this.#repeatedReset.answerTo(sql);
    // Backpressure works only on responses from a server.
    if (answer === undefined || replies.clientFull || !this.#hasNothingToReset(facts)) {
      const isSent = this.#run(sql, facts, sql, at, end, bytes);
      if (isSent && answer === undefined && !replies.empty) this.#repeatedReset.listen(sql);
      return isSent;
    }
    this.#extended.names.querySent(facts, false);
    router.noteSettingsFollow();
    if (!facts.multiStatement || /sequences/i.test(sql)) ports.leases?.forgetLastNumbers?.();
    ports.notes.statement(sql);
    replies.toClient(answer);
    if (end === bytes.length) this.#extended.plain.noteSteady();
    return true;
  }

  /** Treats Django's set_config() call for the time zone as a SET. */
  #factsOf(sql: string): StatementFacts {
    const { router } = this.#session;
    const facts = router.facts(sql);
    const equal = facts.setsHere === "session" ? withEqualSet(sql) : undefined;
    return equal === undefined ? facts : router.facts(equal);
  }

  /** Sends the next part of a query string. The client's message in the chunk `bytes` waits until the last one is sent. */
  #runPart(cut: CutQuery, bytes: Uint8Array): boolean {
    const session = this.#session;
    if (!session.replies.empty) return session.waitDrained();
    this.#cut = cut;
    const { text: sql, sent } = cut;
    const message = queryMessage(sql);
    const facts = session.router.facts(sql);
    const isHandled = session.out.from(message, bytes, () =>
      this.#run(sql, facts, cut.sql, 0, message.length, message),
    );
    // A part that pgpool has refused itself ends the query string.
    if (!isHandled || (cut.sent > sent && !cut.isSent)) return false;
    this.#cut = undefined;
    return true;
  }

  /** An error has ended the waiting Query. */
  forgetParts(): void {
    this.#cut = undefined;
  }

  /** Handles a Query whose end has not arrived yet. */
  begun(bytes: Uint8Array, at: number, end: number): boolean {
    const beginning = this.#session.router.beginningIn(bytes, at + 5, end);
    const facts = this.#session.analyseStreamed(beginning);
    return this.#run(beginning, facts, beginning, at, end, undefined);
  }

  /** `bytes` is the received chunk; undefined for a streamed query, which is not fully parsed. */
  #run(
    sql: string,
    facts: StatementFacts,
    said: string,
    at: number,
    end: number,
    bytes: Uint8Array | undefined,
  ): boolean {
    const isWhole = bytes !== undefined;
    const session = this.#session;
    const { cache, nodes, ports, replies, router, segment, transaction } = session;
    const { names, places, placement, questions } = this.#extended;
    if (facts.readsLastNumber && ports.leases?.willReadLastNumber() === "wait")
      return session.waitDrained();
    const joined = segment.beforeQuery(facts);
    if (joined === "wait") return session.waitDrained();
    const isQuiet = cache?.keepsResults === true && this.#kept?.isQuietFor(facts) === true;
    const route = isQuiet
      ? router.plain.decide(facts, sql, "simple")
      : router.decide(facts, sql, "simple");
    if (route.kind === "ask") {
      return questions.first(route, "simple", takesSnapshot(facts, "Execute"));
    }
    if (route.kind === "proxy" || names.ownDeallocated(facts) !== undefined) {
      // The segment ends before the Query, even one handled internally.
      if (joined !== undefined) segment.close(true);
      if (!replies.empty) return session.waitDrained();
      return this.#answerOwn(route.kind === "proxy" ? route.why : undefined, sql, facts);
    }
    let { why } = route;
    let links = session.nodeTransactions.withFormerReaders(facts, why, nodes.linksOf(route.nodes));
    if (joined !== undefined && !links.includes(joined)) {
      links = joined.alone;
      why = "segment";
    }
    // Without a snapshot on a standby, the reads of a query string see its writes.
    if (this.#cut && router.snapshotNode === undefined && !links.includes(session.primaryLink)) {
      links = nodes.write;
      why = "multi_statement";
    }
    const holders = placement.holdersFor(facts, "simple");
    if (holders === "wait") return session.waitDrained();
    links = holders ?? links;
    if (placement.lacksTransaction(links, why)) {
      if (transaction.snapshotNode === links[0]?.id)
        transaction.snapshotNode = session.primaryLink.id;
      links = nodes.write;
      why = "not_begun";
    }
    if (joined !== undefined && !links.includes(joined) && transaction.status !== "I") {
      // Without a Sync the primary does not report that this transaction has begun.
      segment.close(true);
      return session.waitDrained();
    }
    if (this.#kept && cache?.keepsResults && joined === undefined && this.#cut === undefined) {
      const isAlone = isQuiet && said === sql && at === 0 && end === bytes?.length;
      const found = this.#kept.query(cache, facts, sql, links, isAlone ? bytes : undefined);
      if (found !== "pass") return found === "answered";
    }
    if (cache?.mayGo(facts) === false) return false;
    if (session.nodeTransactions.commitsTooEarly(facts)) return session.waitDrained();
    const changed = places.changedFor(facts);
    if (changed !== undefined) {
      if (!replies.empty) return session.waitDrained();
      places.takeBack(changed);
      this.refuse(columnsChanged);
      return true;
    }
    if (!places.prepareUsed(facts, sql, "simple", links)) return session.waitDrained();
    const main = nodes.mainOf(links);
    beginLate(session, facts, links, bytes, at);
    if (isWhole && !replies.empty) noteWhole(session, facts, links);
    const need = isWhole ? needOf(facts, sql) : undefined;
    if (!nodes.mayFollow(links, main, need)) return session.waitDrained();
    const targets = session.nodeTransactions.targetsOf(facts, links, main);
    if (session.nodeTransactions.showReads(facts, targets, "simple")) return session.waitDrained();
    places.reserveNames();
    places.reserveOwnNames(facts, targets);
    const joinsWork = joined !== undefined && segment.staysOnPrimary && begins(facts);
    pipelineBehind(session, facts, targets, isWhole && bytes.length > end && joined === undefined);
    if (facts.savepointsWithin === "some" && main === session.primaryLink)
      session.nodeTransactions.leaveSavepointsToPrimary(facts, names.portals.hasNamed);
    if (joined !== undefined) segment.querySent(targets, facts);
    if (facts.endsWithin && !facts.onlySettings) session.nodeTransactions.endByText(facts);
    session.nodeTransactions.noteSent(facts);
    this.#extended.querySent(facts);
    router.noteSent(facts);
    // Never retry on another server, where the PID is a different process.
    if (facts.signalledPid !== undefined) session.unanswered.spoil();
    cache?.sent(facts, nodes.begun(targets));
    if ((this.#cut?.sent ?? 0) === 0) ports.notes.statement(said);
    if (isWhole && facts.reason === "unparsable") ports.notes.unparsable(sql);
    nodes.note(targets, (link) => ports.notes.sent(link, "", sql, facts, why));
    const due = replies.expect("Query", main, targets, facts);
    due.joinsWork = joinsWork;
    due.part = this.#cut?.takePart();
    cache?.listen();
    cache?.follow(due);
    this.#send(targets, main, route.otherNodesSql, at, end);
    restoreBehind(session, names.statements.settingRunBy(facts), targets, "query");
    session.copyIn.expect(due, facts, targets);
    if (isWhole && !session.copyIn.mayRead) cache?.askPosition(targets, end);
    if (forgets(facts)) nodes.holdNext();
    session.nodeTransactions.requestSent();
    return true;
  }

  #send(
    targets: readonly NodeLink[],
    main: NodeLink,
    otherNodesSql: string | undefined,
    at: number,
    end: number,
  ): void {
    const { out } = this.#session;
    if (otherNodesSql === undefined) {
      out.passAll(targets, at, end);
      return;
    }
    const other = queryMessage(otherNodesSql);
    for (const link of targets) {
      if (link === main) out.pass(link, at, end);
      else out.send(link, other);
    }
  }

  functionCall(at: number, end: number): boolean {
    const session = this.#session;
    const { nodes, cache, ports, primaryLink, replies, router } = session;
    const link = replies.links[router.placeOfCall(primaryLink.id)] ?? primaryLink;
    if (!nodes.mayFollow([link], link)) return session.waitDrained();
    if (cache?.mayGo(undefined) === false) return false;
    cache?.sentUnknown();
    ports.leases?.ranUnknown(link.id);
    replies.expect("FunctionCall", link, [], undefined);
    session.out.pass(link, at, end);
    return true;
  }

  // ---------------------------------------------------------------- internal responses

  /** Handles a multi-statement query that contains internal commands. `bytes` is its chunk. */
  #answerParts(parts: readonly TextPart[], sql: string, bytes: Uint8Array): boolean {
    const session = this.#session;
    if (session.segment.isOpen && parts.every(({ isOwn }) => isOwn)) {
      session.segment.close(true);
      return session.waitDrained();
    }
    const answer = this.#extended.own.replyToParts(parts);
    if (typeof answer === "string") return this.#queryInstead(queryMessage(answer), sql, bytes);
    if (isQuestion(answer)) return this.#extended.questions.first(answer, "simple", false);
    this.#extended.querySent(session.router.facts(sql));
    session.ports.notes.statement(sql);
    return this.#conclude(answer);
  }

  #answerOwn(why: ProxyReason | undefined, sql: string, facts: StatementFacts): boolean {
    this.#extended.querySent(facts);
    const answer = this.#extended.own.reply(why, sql, facts);
    if (isQuestion(answer)) return this.#extended.questions.first(answer, "simple", false);
    return this.#conclude(answer);
  }

  #conclude(answer: Uint8Array): true {
    const { replies } = this.#session;
    replies.toClient(answer);
    replies.ready();
    return true;
  }

  /** Runs `message` in place of the client's query, received in `bytes`. */
  #queryInstead(message: Uint8Array, said: string, bytes: Uint8Array): boolean {
    return this.#session.out.from(message, bytes, () =>
      this.query(message, 0, message.length, said),
    );
  }

  /** Fails a Query with an error generated by pgpool. */
  refuse(error: Uint8Array): void {
    const { replies, segment, transaction, nodeTransactions, primaryLink } = this.#session;
    replies.toClient(error);
    // No ReadyForQuery has shown a transaction that has begun in the segment.
    const isBegun = primaryLink.inSegment && !transaction.isOpen && transaction.status !== "I";
    if (segment.isOpen) segment.abandon(); // the Query would have ended the segment
    if (transaction.isOpen && !primaryLink.lost) nodeTransactions.failEverywhere("elsewhere");
    if (isBegun && !primaryLink.lost) primaryLink.status = FAILED;
    replies.ready();
  }
}
