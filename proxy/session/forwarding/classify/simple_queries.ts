/** Runs the queries and function calls of the simple protocol. */

import {
  mayContainAdmin,
  type QueryStringPart,
} from "../../../../core/reports/show/multi_statement.ts";
import type { ProxyReason } from "../../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { withEquivalentSet } from "../../../../core/sql/analysis/setting_statements.ts";
import { discardsAll } from "../../../../core/sql/syntax/statement.ts";
import { commandComplete } from "../../../../core/wire/backend.ts";
import { beginsTransaction, mayUseNames, takesSnapshot } from "../../../protocol/effects.ts";
import { LARGE_MESSAGE_SIZE, queryMessage } from "../../../protocol/messages.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { NodesRoute } from "../../../routing/routes.ts";
import { isLogged } from "../../../transaction/block_use.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { countGarbage } from "../../../transport/garbage.ts";
import type { InternalResponses } from "../../handler/internal_responses.ts";
import { needsLookup } from "../../handler/internal_responses.ts";
import { columnsChanged } from "../../statements/columns.ts";
import type { Acquisition } from "../acquire/acquisition.ts";
import type { CachedResponses } from "../admit/cached_responses.ts";
import type { PooledSetsContext } from "../admit/pooled_sets.ts";
import { applyCachedSet, isDeferrableSet } from "../admit/pooled_sets.ts";
import type { ResetCacheContext } from "../admit/reset_cache.ts";
import { isReset, ResetCache } from "../admit/reset_cache.ts";
import type { SignalCalls } from "../admit/signal_calls.ts";
import type { SessionNodes } from "../connections/nodes.ts";
import type { ParameterRestoreContext } from "../connections/parameter_restore.ts";
import { restoreParameters } from "../connections/parameter_restore.ts";
import type { RouteLearner } from "../fast_path/route_learner.ts";
import type { StatelessContext, StatelessInput } from "../fast_path/stateless_request.ts";
import { cachedRequestAt } from "../fast_path/stateless_request.ts";
import type { ReservedNames } from "../prepared/reserved_names.ts";
import type { StatementLocations } from "../prepared/statement_locations.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { LookupsContext } from "../route/lookups.ts";
import { resolveRoute } from "../route/lookups.ts";
import type { Placement, Routed } from "../route/placement.ts";
import type { Executions } from "../send/executions.ts";
import type { StreamedMessage } from "../send/streamed_message.ts";
import { isIdle } from "../transactions/idle_session.ts";
import type { Rejections } from "../transactions/rejections.ts";
import { replayOfQuery } from "../transactions/replay_messages.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";

type SimpleQueriesContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "responses"
  | "retryBuffer"
  | "out"
  | "transaction"
  | "names"
  | "cache"
  | "primaryLink"
  | "waitDrained"
  | "protocolViolation"
> &
  ParameterRestoreContext &
  PooledSetsContext &
  ResetCacheContext &
  StatelessContext &
  LookupsContext & {
    readonly streaming: StreamedMessage;
    readonly nodes: SessionNodes;
    readonly block: TransactionBlock;
    readonly acquisition: Acquisition;
    readonly transactions: TransactionManager;
    readonly placement: Placement;
    readonly executions: Executions;
    readonly rejections: Rejections;
    readonly learner: RouteLearner;
    readonly locations: StatementLocations;
    readonly reserved: ReservedNames;
    readonly signals: SignalCalls;
    readonly internalResponses: InternalResponses;
    readonly segment: Segment;
    readonly copyIn: CopyIn;
  };

/** A Query at [at, end) of the chunk `bytes`, which is undefined for a streamed one. */
type Message<Bytes = Uint8Array> = {
  readonly bytes: Bytes;
  readonly at: number;
  readonly end: number;
};

const deallocateComplete = commandComplete("DEALLOCATE");

export class SimpleQueries {
  readonly #session: SimpleQueriesContext;

  readonly #cached: CachedResponses | undefined;
  /** Created lazily. */
  #resetCache: ResetCache | undefined;

  constructor(session: SimpleQueriesContext, cached: CachedResponses | undefined) {
    this.#session = session;

    this.#cached = cached;
  }

  read(bytes: Uint8Array, at: number, end: number): StatementText {
    const sql = this.#session.router.decodeSql(bytes, at + 5, end - 1);
    if (sql.length > LARGE_MESSAGE_SIZE) countGarbage(sql.length);
    const cached = cachedRequestAt(this.#session, bytes, at, end);
    return { sql, analysis: cached?.analysis ?? this.#analyse(sql) };
  }

  query(
    statement: StatementText,
    message: Message,
    stateless: StatelessInput | undefined,
  ): boolean {
    const session = this.#session;
    const { sql, analysis } = statement;
    if (stateless !== undefined) return this.#run(statement, message, { stateless });
    if (session.nodes.isPooled && isReset(analysis, sql) && this.#maySkipServer())
      return this.#reset(statement, message);
    if (this.#tryDeallocateShared(sql, analysis) || this.#tryCachedSet(sql, analysis)) return true;
    const isHandled = this.#trySignal(sql, analysis);
    if (isHandled !== undefined) return isHandled;
    const parts = mayContainAdmin(analysis)
      ? session.internalResponses.partsOf(sql, analysis)
      : undefined;
    if (parts === undefined) return this.#run(statement, message);
    if (!session.responses.empty) return session.waitDrained();
    return this.#respondToParts(parts, sql, message.bytes);
  }

  /**
   * Whether the session is idle, outside a transaction, and has no cache that must see the query.
   */
  #maySkipServer(): boolean {
    const { cache, router } = this.#session;
    router.lookups.beforeDecision(); // the last statement's lookups count as open until this call
    return cache === undefined && isIdle(this.#session);
  }

  #hasNothingToReset({ statement }: StatementAnalysis): boolean {
    const { ports, router } = this.#session;
    const { statements } = this.#session.names;
    const hasNames = statements.hasNamed || router.session.tracedTables.size > 0;
    return !(discardsAll(statement) && hasNames) && ports.leases?.state.isInLoginState === true;
  }

  /** A server runs the first such reset, which may change the role of a user who has `ALTER ROLE … SET role`. */
  #reset(statement: StatementText, message: Message): boolean {
    const { sql, analysis } = statement;
    const { ports, responses, router } = this.#session;
    this.#resetCache ??= new ResetCache(this.#session);
    const response = this.#resetCache.responseTo(sql);
    // Backpressure works only on responses from a server.
    if (response === undefined || responses.clientFull || !this.#hasNothingToReset(analysis)) {
      const isSent = this.#run(statement, message);
      if (isSent && response === undefined && !responses.empty) this.#resetCache.capture(sql);
      return isSent;
    }
    this.#session.names.querySent(analysis, false);
    router.onSettingsReplayable();
    if (!analysis.multiStatement || /sequences/i.test(sql)) ports.leases?.discardSequenceValues?.();
    ports.recorder.statement(sql);
    responses.toClient(response);
    if (message.end === message.bytes.length) responses.tryEnterSteadyState();
    return true;
  }

  /** Undefined unless the query signals a client of pgpool. */
  #trySignal(sql: string, analysis: StatementAnalysis): boolean | undefined {
    const result = analysis.signalCall && this.#session.signals.query(analysis.signalCall);
    if (result === undefined) return undefined;
    if (result === "wait") return this.#session.waitDrained();
    this.#session.locations.onQuery(analysis);
    this.#session.ports.recorder.statement(sql);
    if (!result.isError) return this.#respond(result.response);
    this.#session.rejections.query(result.response);
    return true;
  }

  #tryCachedSet(sql: string, analysis: StatementAnalysis): boolean {
    const session = this.#session;
    if (!isDeferrableSet(session, analysis) || !this.#maySkipServer()) return false;
    const response = applyCachedSet(session, analysis, sql);
    if (response === undefined) return false;
    this.#session.locations.onQuery(analysis);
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
    const { names, reserved } = this.#session;
    const prepared = names.statements.parsedNamed(statement.name ?? "");
    if (prepared?.shared === undefined || prepared.named.length > 0) return false;
    if (reserved.linksOf(prepared.name).length > 0) return false;
    this.#session.locations.onQuery(analysis);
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

  /** Handles a Query whose end has not arrived yet. */
  streamedQuery(bytes: Uint8Array, at: number, end: number): boolean {
    const prefix = this.#session.router.decodePrefix(bytes, at + 5, end);
    const analysis = this.#session.streaming.analyse(prefix);
    return this.#run({ sql: prefix, analysis }, { bytes: undefined, at, end });
  }

  /** `originalSql` is the client's text, if pgpool has rewritten it. */
  #run(
    statement: StatementText,
    { bytes, at, end }: Message<Uint8Array | undefined>,
    { stateless, originalSql }: { stateless?: StatelessInput; originalSql?: string } = {},
  ): boolean {
    const session = this.#session;
    const { cache, names, placement, ports, responses, router, segment, transaction } = session;
    const { acquisition, locations, transactions } = session;
    const { analysis, sql } = statement;

    // Choose the node.
    const isAlone = !transaction.isOpen && !segment.isOpen;
    if (ports.leases?.beforeStatement(analysis, sql, isAlone) === "wait")
      return session.waitDrained();
    if (segment.needsPrimaryBefore(analysis) && !session.nodes.mayFollow(session.primaryLink))
      return session.waitDrained();
    const inSegment = segment.beforeQuery(analysis);
    if (inSegment === "wait") return session.waitDrained();
    const isJoined = inSegment === "joined";
    const isIdleRead = cache?.cachesResults === true && this.#cached?.isIdleRead(analysis) === true;
    const route = (isIdleRead || stateless ? router.stateless : router).decide(
      analysis,
      sql,
      "simple",
    );
    if (route.kind === "lookup") {
      const fenced = isIdleRead && !isJoined ? this.#cached?.fencedLink(route) : undefined;
      const found = fenced && this.#cached?.query(statement, fenced, true);
      if (found === "hit" || found === "wait") return found === "hit";
      return resolveRoute(session, route, "simple", takesSnapshot(analysis, "Execute"));
    }
    if (route.kind === "proxy" || names.deallocatedInternal(analysis) !== undefined) {
      // The segment ends before the Query, even one handled internally.
      if (isJoined) segment.close(true);
      if (!responses.empty) return session.waitDrained();
      return this.#respondInternally(route.kind === "proxy" ? route.why : undefined, sql, analysis);
    }
    const routed = this.#nodeFor(analysis, route, isJoined);
    const target = routed && placement.inBlock(statement, routed, { bytes, at });
    if (target === undefined) return session.waitDrained();
    const { link, reason } = target;

    // Respond without it if possible.
    const found = !isJoined && cache?.cachesResults && this.#cached?.query(statement, link);
    if (found === "hit" || found === "wait") return found === "hit";
    if (cache?.maySend(analysis) === false) return false;
    const changed = locations.changedFor(analysis);
    if (changed !== undefined) {
      if (!responses.empty) return session.waitDrained();
      locations.closeChanged(changed);
      session.rejections.query(columnsChanged);
      return true;
    }

    // Give it the block, and the prepared statements that the query uses.
    if (bytes !== undefined) responses.pipeline?.onCompleteStatement(analysis);
    const mayFollowReplay = bytes !== undefined && !mayUseNames(analysis, sql);
    if (!acquisition.acquire(target, statement, mayFollowReplay ? "query" : "nothing"))
      return session.waitDrained();
    if (!locations.prepareUsed(analysis, sql, "simple", link)) return session.waitDrained();
    locations.reserveNames();
    locations.reserveInternalNames(analysis, link);

    // Send the query.
    if (stateless !== undefined) session.learner.onSent(stateless, target);
    const isFollowed = bytes !== undefined && bytes.length > end;
    const joinsWork = isJoined && segment.staysOnPrimary && beginsTransaction(analysis);
    if (isJoined) segment.endedOn(link);
    session.locations.onQuery(analysis);
    ports.recorder.statement(originalSql ?? sql);
    if (bytes !== undefined && analysis.reason === "unparsable") ports.recorder.unparsable(sql);
    session.executions.onSent({ analysis, sql, link, reason, label: "", isFollowed });
    // Never retry on another server, where the PID is a different process.
    if (analysis.signalledPid !== undefined) session.retryBuffer.invalidate();
    const pending = responses.expect("Query", link, analysis);
    pending.joinsWork = joinsWork;
    if (isLogged(target.use) && bytes !== undefined)
      transactions.expectLogged(
        { ...statement, messages: replayOfQuery(bytes.subarray(at, end)) },
        pending,
      );
    cache?.startRecording();
    cache?.track(pending);
    session.out.forward(link, at, end);
    restoreParameters(session, names.statements.settingRunBy(analysis), link, "query");
    session.copyIn.expect(pending, analysis);
    const hasEnded = bytes !== undefined && !session.copyIn.mayRead;
    if (hasEnded) cache?.checkOrphans(link);
    session.executions.onRequestSent(link, hasEnded && !isFollowed);
    return true;
  }

  /** Undefined if the query must wait. `isJoined`: it ends a segment on the primary. */
  #nodeFor(
    analysis: StatementAnalysis,
    { main, why }: NodesRoute,
    isJoined: boolean,
  ): Routed | undefined {
    const { nodes, placement, primaryLink } = this.#session;
    const link = nodes.linkTo(main);
    if (isJoined) return { link: primaryLink, reason: link === primaryLink ? why : "segment" };
    const holder = placement.holderFor(analysis, "simple");
    if (holder !== undefined) return holder === "wait" ? undefined : { link: holder, reason: why };
    return { link, reason: why };
  }

  functionCall(at: number, end: number): boolean {
    const session = this.#session;
    const { acquisition, block, cache, placement, ports, responses, transaction } = session;
    if (block.error !== undefined && responses.empty) {
      session.rejections.query(block.error);
      return true;
    }
    const target = placement.anyTarget;
    const { link } = target;
    if (cache?.maySend(undefined) === false) return false;
    if (!acquisition.acquire(target, undefined, "nothing")) return session.waitDrained();
    transaction.recordSnapshot(link.id);
    cache?.onFunctionCall();
    ports.leases?.state.ranUnknown(link.id);
    responses.expect("FunctionCall", link, undefined);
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
    const response = this.#session.internalResponses.respondToParts(parts);
    if (typeof response === "string") return this.#runRewritten(queryMessage(response), sql, bytes);
    if (needsLookup(response)) return resolveRoute(this.#session, response, "simple", false);
    this.#session.locations.onQuery(session.router.analysis(sql));
    session.ports.recorder.statement(sql);
    return this.#respond(response);
  }

  #respondInternally(
    reason: ProxyReason | undefined,
    sql: string,
    analysis: StatementAnalysis,
  ): boolean {
    this.#session.locations.onQuery(analysis);
    const response = this.#session.internalResponses.respond(reason, sql, analysis);
    if (needsLookup(response)) return resolveRoute(this.#session, response, "simple", false);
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
    const end = message.length;
    return this.#session.out.from(message, bytes, () =>
      this.#run(this.read(message, 0, end), { bytes: message, at: 0, end }, { originalSql }),
    );
  }
}
