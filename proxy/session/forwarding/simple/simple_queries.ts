/**
 * Runs the queries and function calls of the simple protocol: chooses their nodes, and ends the segment and
 * the transaction on other nodes as far as the query ends them.
 */

import {
  mayContainAdmin,
  type QueryStringPart,
} from "../../../../core/reports/show/multi_statement.ts";
import type { ProxyReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { withEquivalentSet } from "../../../../core/sql/analysis/setting_statements.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { commandComplete } from "../../../../core/wire/backend.ts";
import { countGarbage } from "../../../transport/garbage.ts";
import { needsLookup } from "../../handler/internal_responses.ts";
import {
  beginsTransaction,
  looksStateless,
  mayDropNames,
  takesSnapshot,
} from "../../protocol/effects.ts";
import { invalidString, LARGE_MESSAGE_SIZE, queryMessage } from "../../protocol/messages.ts";
import { FAILED, type NodeLink } from "../../protocol/pending_response.ts";
import { columnsChanged } from "../../statements/columns.ts";
import type { SessionContext } from "../context.ts";
import type { Extended } from "../extended/extended.ts";
import { onCompleteStatement, pipelineAfter } from "../extended/pipeline_starts.ts";
import type { CachedResponses } from "../responses/cached_responses.ts";
import { restoreParameters } from "../settings/parameter_restore.ts";
import { applyCachedSet, deferSet, isDeferrableSet } from "../settings/pooled_sets.ts";
import { isReset, ResetCache } from "../settings/reset_cache.ts";
import { deferBegin } from "../transactions/deferred_begins.ts";
import { needOf } from "../transactions/emulated_server.ts";
import { type SplitQuery, splitForStandby } from "./split_query.ts";

const deallocateComplete = commandComplete("DEALLOCATE");

export class SimpleQueries {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly #cached: CachedResponses | undefined;
  /** The waiting Query runs in parts. */
  #split: SplitQuery | undefined;
  /** Created lazily. */
  #resetCache: ResetCache | undefined;

  constructor(session: SessionContext, extended: Extended, cached: CachedResponses | undefined) {
    this.#session = session;
    this.#extended = extended;
    this.#cached = cached;
  }

  /** `originalSql` is set if pgpool rewrote the query. */
  query(bytes: Uint8Array, at: number, end: number, originalSql?: string): boolean {
    if (this.#split !== undefined) return this.#runPart(this.#split, bytes);
    const session = this.#session;
    const sql = session.router.decodeSql(bytes, at + 5, end - 1);
    if (bytes[end - 1] !== 0) return session.protocolViolation(invalidString);
    if (sql.length > LARGE_MESSAGE_SIZE) countGarbage(sql.length);
    const analysis =
      this.#extended.stateless.cachedAt(bytes, at, end)?.analysis ?? this.#analyse(sql);
    if (originalSql === undefined) {
      if (analysis.isStateless || looksStateless(analysis)) {
        const outcome = this.#extended.stateless.query(sql, analysis, bytes, at, end);
        if (outcome === "wait") return session.waitDrained();
        if (outcome !== "fallback") return outcome === "sent";
      }
      if (session.nodes.isPooled && isReset(analysis, sql) && this.#maySkipServer())
        return this.#reset(sql, analysis, bytes, at, end);
      if (this.#tryDeallocateShared(sql, analysis) || this.#tryCachedSet(sql, analysis))
        return true;
      const isHandled = this.#trySignal(sql, analysis);
      if (isHandled !== undefined) return isHandled;
      const parts = mayContainAdmin(analysis)
        ? this.#extended.internal.partsOf(sql, analysis)
        : undefined;
      if (parts !== undefined) {
        if (!session.responses.empty) return session.waitDrained();
        return this.#respondToParts(parts, sql, bytes);
      }
      const split = splitForStandby(session, this.#extended.names, analysis, sql);
      if (split !== undefined) return this.#runPart(split, bytes);
    }
    return this.#run(sql, analysis, originalSql ?? sql, at, end, bytes);
  }

  /**
   * Whether the session is idle, outside a transaction, and has no cache that must see the query.
   */
  #maySkipServer(): boolean {
    const { cache, router } = this.#session;
    router.lookups.beforeDecision(); // the last statement's lookups count as open until this call
    return cache === undefined && this.#extended.stateless.isIdle;
  }

  #hasNothingToReset({ statement }: StatementAnalysis): boolean {
    const { ports, router } = this.#session;
    const { statements } = this.#extended.names;
    const hasNames = statements.hasNamed || router.session.tracedTables.size > 0;
    return !(discardsAll(statement) && hasNames) && ports.leases?.state.isInLoginState === true;
  }

  /** A server runs the first such reset, which may change the role of a user who has `ALTER ROLE … SET role`. */
  #reset(
    sql: string,
    analysis: StatementAnalysis,
    bytes: Uint8Array,
    at: number,
    end: number,
  ): boolean {
    const { ports, responses, router } = this.#session;
    this.#resetCache ??= new ResetCache(this.#session);
    const response = this.#resetCache.responseTo(sql);
    // Backpressure works only on responses from a server.
    if (response === undefined || responses.clientFull || !this.#hasNothingToReset(analysis)) {
      const isSent = this.#run(sql, analysis, sql, at, end, bytes);
      if (isSent && response === undefined && !responses.empty) this.#resetCache.capture(sql);
      return isSent;
    }
    this.#extended.names.querySent(analysis, false);
    router.onSettingsReplayable();
    if (!analysis.multiStatement || /sequences/i.test(sql)) ports.leases?.discardSequenceValues?.();
    ports.recorder.statement(sql);
    responses.toClient(response);
    if (end === bytes.length) this.#extended.stateless.markSteady();
    return true;
  }

  /** Undefined unless the query signals a client of pgpool. */
  #trySignal(sql: string, analysis: StatementAnalysis): boolean | undefined {
    const result = analysis.signalCall && this.#extended.signals.query(analysis.signalCall);
    if (result === undefined) return undefined;
    if (result === "wait") return this.#session.waitDrained();
    this.#extended.querySent(analysis);
    this.#session.ports.recorder.statement(sql);
    if (!result.isError) return this.#respond(result.response);
    this.reject(result.response);
    return true;
  }

  #tryCachedSet(sql: string, analysis: StatementAnalysis): boolean {
    const session = this.#session;
    if (!isDeferrableSet(session, analysis) || !this.#maySkipServer()) return false;
    const response = applyCachedSet(session, analysis, sql);
    if (response === undefined) return false;
    this.#extended.querySent(analysis);
    session.ports.recorder.statement(sql);
    return this.#respond(response);
  }

  /**
   * PDO sends DEALLOCATE after each statement. No server knows a shared statement by the client's
   * name, so this needs no connection.
   */
  #tryDeallocateShared(sql: string, analysis: StatementAnalysis): boolean {
    const { statement, multiStatement } = analysis;
    if (statement.kind !== "deallocate" || multiStatement) return false;
    const { ports, responses, segment, transaction } = this.#session;
    if (!responses.empty || responses.clientFull || segment.isOpen) return false;
    if (transaction.failed || transaction.reportedStatus === "E") return false;
    const { names, reserved } = this.#extended;
    const prepared = names.statements.parsedNamed(statement.name ?? "");
    if (prepared?.shared === undefined || prepared.named.length > 0) return false;
    if (reserved.linksOf(prepared.name).length > 0) return false;
    this.#extended.querySent(analysis);
    names.statements.delete(prepared.name);
    ports.recorder.statement(sql);
    return this.#respond(deallocateComplete);
  }

  /** Treats Django's set_config() call for the time zone as a SET. */
  #analyse(sql: string): StatementAnalysis {
    const { router } = this.#session;
    const analysis = router.analysis(sql);
    const equivalent = analysis.nodeSettingScope === "session" ? withEquivalentSet(sql) : undefined;
    return equivalent === undefined ? analysis : router.analysis(equivalent);
  }

  /** Sends the next part of a query string. The client's message in the chunk `bytes` waits until the last one is sent. */
  #runPart(split: SplitQuery, bytes: Uint8Array): boolean {
    const session = this.#session;
    if (!session.responses.empty) return session.waitDrained();
    this.#split = split;
    const { text: sql, sent } = split;
    const message = queryMessage(sql);
    const analysis = session.router.analysis(sql);
    const isHandled = session.out.from(message, bytes, () =>
      this.#run(sql, analysis, split.sql, 0, message.length, message),
    );
    // A part that pgpool has refused itself ends the query string.
    if (!isHandled || (split.sent > sent && !split.isSent)) return false;
    this.#split = undefined;
    return true;
  }

  /** An error has ended the waiting Query. */
  clearParts(): void {
    this.#split = undefined;
  }

  get hasUnsentParts(): boolean {
    return this.#split !== undefined;
  }

  /** Handles a Query whose end has not arrived yet. */
  streamedQuery(bytes: Uint8Array, at: number, end: number): boolean {
    const prefix = this.#session.router.decodePrefix(bytes, at + 5, end);
    const analysis = this.#session.analyseStreamed(prefix);
    return this.#run(prefix, analysis, prefix, at, end, undefined);
  }

  /** `bytes` is the received chunk; undefined for a streamed query, which is not fully parsed. */
  #run(
    sql: string,
    analysis: StatementAnalysis,
    originalSql: string,
    at: number,
    end: number,
    bytes: Uint8Array | undefined,
  ): boolean {
    const isComplete = bytes !== undefined;
    const session = this.#session;
    const { cache, nodes, ports, responses, router, segment, transaction } = session;
    const { names, locations, placement, internalQueries } = this.#extended;
    const isAlone = !transaction.isOpen && !segment.isOpen;
    if (ports.leases?.beforeStatement(analysis, sql, isAlone) === "wait")
      return session.waitDrained();
    const joined = segment.beforeQuery(analysis);
    if (joined === "wait") return session.waitDrained();
    const isIdle = cache?.cachesResults === true && this.#cached?.isIdleRead(analysis) === true;
    const route = isIdle
      ? router.stateless.decide(analysis, sql, "simple")
      : router.decide(analysis, sql, "simple");
    if (route.kind === "lookup") {
      const mayHit = isIdle && joined === undefined && this.#split === undefined;
      const fenced = mayHit ? this.#cached?.fencedLink(route) : undefined;
      const found =
        fenced && cache && this.#cached?.query(cache, analysis, sql, fenced.asList, true);
      if (found === "hit" || found === "stall") return found === "hit";
      return internalQueries.resolveRoute(route, "simple", takesSnapshot(analysis, "Execute"));
    }
    if (route.kind === "proxy" || names.deallocatedInternal(analysis) !== undefined) {
      // The segment ends before the Query, even one handled internally.
      if (joined !== undefined) segment.close(true);
      if (!responses.empty) return session.waitDrained();
      return this.#respondInternally(route.kind === "proxy" ? route.why : undefined, sql, analysis);
    }
    let { why: reason } = route;
    let links = session.nodeTransactions.withFormerReaders(
      analysis,
      reason,
      nodes.linksOf(route.nodes),
    );
    if (joined !== undefined && !links.includes(joined)) {
      links = joined.asList;
      reason = "segment";
    }
    // Without a snapshot on a standby, the reads of a query string see its writes.
    if (this.#split && router.snapshotNode === undefined && !links.includes(session.primaryLink)) {
      links = nodes.primaryOnly;
      reason = "multi_statement";
    }
    if (isComplete) links = deferSet(session, analysis, links, bytes, at);
    const holders = placement.holdersFor(analysis, "simple");
    if (holders === "wait") return session.waitDrained();
    links = holders ?? links;
    if (placement.lacksTransaction(links, reason)) {
      if (transaction.snapshotNode === links[0]?.id)
        transaction.snapshotNode = session.primaryLink.id;
      links = nodes.primaryOnly;
      reason = "not_begun";
    }
    if (joined !== undefined && !links.includes(joined) && transaction.status !== "I") {
      // Without a Sync the primary does not report that this transaction has begun.
      segment.close(true);
      return session.waitDrained();
    }
    if (this.#cached && cache?.cachesResults && joined === undefined && this.#split === undefined) {
      const found = this.#cached.query(cache, analysis, sql, links);
      if (found !== "pass") return found === "hit";
    }
    if (cache?.maySend(analysis) === false) return false;
    if (session.nodeTransactions.commitsTooEarly(analysis)) return session.waitDrained();
    const changed = locations.changedFor(analysis);
    if (changed !== undefined) {
      if (!responses.empty) return session.waitDrained();
      locations.closeChanged(changed);
      this.reject(columnsChanged);
      return true;
    }
    if (!locations.prepareUsed(analysis, sql, "simple", links)) return session.waitDrained();
    const main = nodes.mainOf(links);
    deferBegin(session, analysis, links, bytes, at);
    if (isComplete && !responses.empty) onCompleteStatement(session, analysis, links);
    const need = isComplete ? needOf(analysis, sql) : undefined;
    if (!nodes.mayFollow(links, main, need)) return session.waitDrained();
    const targets = session.nodeTransactions.targetsOf(analysis, links, main);
    if (session.nodeTransactions.propagateReads(analysis, targets, "simple"))
      return session.waitDrained();
    locations.reserveNames();
    locations.reserveInternalNames(analysis, targets);
    const joinsWork = joined !== undefined && segment.staysOnPrimary && beginsTransaction(analysis);
    pipelineAfter(
      session,
      analysis,
      targets,
      isComplete && bytes.length > end && joined === undefined,
    );
    if (analysis.savepointsWithin === "some" && main === session.primaryLink)
      session.nodeTransactions.leaveSavepointsToPrimary(analysis, names.portals.hasNamed);
    if (joined !== undefined) segment.querySent(targets, analysis);
    if (analysis.containsTransactionEnd && !analysis.onlySettings)
      session.nodeTransactions.endByMultiStatement(analysis);
    session.nodeTransactions.onSent(analysis);
    this.#extended.querySent(analysis);
    router.onSent(analysis);
    // Never retry on another server, where the PID is a different process.
    if (analysis.signalledPid !== undefined) session.retryBuffer.invalidate();
    cache?.onSent(analysis, nodes.begun(targets));
    if ((this.#split?.sent ?? 0) === 0) ports.recorder.statement(originalSql);
    if (isComplete && analysis.reason === "unparsable") ports.recorder.unparsable(sql);
    nodes.whenSent(targets, (link) => ports.recorder.sent(link, "", sql, analysis, reason));
    const pending = responses.expect("Query", main, targets, analysis);
    pending.joinsWork = joinsWork;
    pending.part = this.#split?.takePart();
    cache?.startRecording();
    cache?.track(pending);
    this.#send(targets, main, route.otherNodesSql, at, end);
    restoreParameters(session, names.statements.settingRunBy(analysis), targets, "query");
    session.copyIn.expect(pending, analysis, targets);
    if (isComplete && !session.copyIn.mayRead) cache?.checkOrphans(targets);
    if (mayDropNames(analysis)) nodes.blockNext();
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
      out.forwardAll(targets, at, end);
      return;
    }
    const other = queryMessage(otherNodesSql);
    for (const link of targets) {
      if (link === main) out.forward(link, at, end);
      else out.send(link, other);
    }
  }

  functionCall(at: number, end: number): boolean {
    const session = this.#session;
    const { nodes, cache, ports, primaryLink, responses, router } = session;
    const link = responses.links[router.nodeForFunctionCall(primaryLink.id)] ?? primaryLink;
    if (!nodes.mayFollow([link], link)) return session.waitDrained();
    if (cache?.maySend(undefined) === false) return false;
    cache?.onFunctionCall();
    ports.leases?.state.ranUnknown(link.id);
    responses.expect("FunctionCall", link, [], undefined);
    session.out.forward(link, at, end);
    return true;
  }

  // ---------------------------------------------------------------- internal responses

  /** Handles a multi-statement query that contains internal commands. `bytes` is its chunk. */
  #respondToParts(parts: readonly QueryStringPart[], sql: string, bytes: Uint8Array): boolean {
    const session = this.#session;
    if (session.segment.isOpen && parts.every(({ isInternal }) => isInternal)) {
      session.segment.close(true);
      return session.waitDrained();
    }
    const response = this.#extended.internal.respondToParts(parts);
    if (typeof response === "string") return this.#runRewritten(queryMessage(response), sql, bytes);
    if (needsLookup(response))
      return this.#extended.internalQueries.resolveRoute(response, "simple", false);
    this.#extended.querySent(session.router.analysis(sql));
    session.ports.recorder.statement(sql);
    return this.#respond(response);
  }

  #respondInternally(
    reason: ProxyReason | undefined,
    sql: string,
    analysis: StatementAnalysis,
  ): boolean {
    this.#extended.querySent(analysis);
    const response = this.#extended.internal.respond(reason, sql, analysis);
    if (needsLookup(response))
      return this.#extended.internalQueries.resolveRoute(response, "simple", false);
    return this.#respond(response);
  }

  #respond(response: Uint8Array): true {
    const { responses } = this.#session;
    responses.toClient(response);
    responses.sendReady();
    return true;
  }

  /** Runs `message` in place of the client's query, received in `bytes`. */
  #runRewritten(message: Uint8Array, originalSql: string, bytes: Uint8Array): boolean {
    return this.#session.out.from(message, bytes, () =>
      this.query(message, 0, message.length, originalSql),
    );
  }

  /** Fails a Query with an error generated by pgpool. */
  reject(error: Uint8Array): void {
    const { responses, segment, transaction, nodeTransactions, primaryLink } = this.#session;
    responses.toClient(error);
    // No ReadyForQuery has shown a transaction that has begun in the segment.
    const isBegun = primaryLink.inSegment && !transaction.isOpen && transaction.status !== "I";
    if (segment.isOpen) segment.abort(); // the Query would have ended the segment
    if (transaction.isOpen && !primaryLink.lost) nodeTransactions.failEverywhere("elsewhere");
    if (isBegun && !primaryLink.lost) primaryLink.assumeStatus(FAILED);
    responses.sendReady();
  }
}
