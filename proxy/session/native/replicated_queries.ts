/** Runs simple queries and function calls in native replication. */

import type { QueryStringPart } from "../../../core/reports/show/multi_statement.ts";
import type { ProxyReason, RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import {
  leavesBlockOpen,
  mayPrecedeSnapshot,
  needsParts,
  partsBeforeSnapshot,
  type QueryPart,
  queryParts,
  splitAfterDdl,
} from "../../../core/sql/analysis/query_parts.ts";
import { mayUseDefaults } from "../../../core/sql/analysis/replication_analysis.ts";
import type { InsertLock } from "../../../core/sql/rewrite/insert_lock.ts";
import {
  literals,
  originalPosition,
  type Rewriting,
  withLiterals,
} from "../../../core/sql/rewrite/rewrite.ts";
import { anyWriteSql, mayReadCopyData } from "../../protocol/effects.ts";
import {
  BUFFERED_SIZE_MAX,
  cancelled,
  invalidString,
  type PositionMap,
  positionAfter,
  queryMessage,
  withPosition,
} from "../../protocol/messages.ts";
import type { StatementText } from "../../protocol/statement_text.ts";
import type { Protocol } from "../../routing/route.ts";
import type { Destination, LookupFailure } from "./destinations.ts";
import { respondEarly } from "./early_responses.ts";
import { isOrderIndependent, leadsInBlock, opensTransaction } from "./extended/batch_rules.ts";
import type { Segments } from "./extended/segments.ts";
import type { SegmentsHost } from "./extended/segments_host.ts";
import { LargeObjects } from "./large_objects.ts";
import { readsData } from "./node_requests.ts";
import { preludeOf } from "./prelude.ts";
import type { Replica } from "./replica.ts";
import type { NodeExchange, Outcome, Script, Values } from "./scripts.ts";

const none: readonly never[] = [];
const simpleRequest = {
  protocol: "simple",
  executes: true,
  last: true,
  needsTransaction: true,
  onTimestamp: undefined,
  sequenceLocks: none,
  before: () => undefined,
  parameters: undefined,
} as const;
const notRun: Outcome = {
  failed: true,
  completed: 0,
  unsentCompletion: undefined,
  isReadySent: false,
};

/** A simple query, and what it needs on its nodes. */
export type NodeQuery = {
  readonly raw: Uint8Array;
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  readonly why: RouteReason;
  /** The main node is the first one. */
  readonly replicas: readonly Replica[];
  readonly rewriting: Rewriting | undefined;
  readonly locks: readonly InsertLock[];
  /**
   * Set if the SQL is part of the client's query string, following `before`. `isInBlock`:
   * PostgreSQL runs the whole string in one block, which affects statements such as LOCK or VACUUM.
   */
  readonly part?: {
    readonly before: string;
    readonly isLast: boolean;
    readonly isInBlock: boolean;
  };
};

/**
 * Whether the main node gets the original SQL and a timestamp request in one write. This works
 * inside a transaction, where all statements share one timestamp.
 */
export const pipelinesTimestamp = ({ rewriting, analysis }: NodeQuery): boolean =>
  rewriting?.stable === true && analysis.blockBehavior === "transactional";

/**
 * The number of CommandComplete messages forwarded, which come from the first node that is not
 * lost.
 */
const statementsForwarded = (exchanges: readonly NodeExchange[]): number =>
  exchanges.find(({ exchange }) => !exchange.lost)?.exchange.statementsForwarded ?? 0;

export class ReplicatedQueries {
  readonly #session: SegmentsHost;
  readonly #segments: Segments;
  readonly #largeObjects: LargeObjects;

  constructor(session: SegmentsHost, segments: Segments) {
    this.#session = session;
    this.#segments = segments;
    this.#largeObjects = new LargeObjects(session.group);
  }

  /** Runs a Query that is followed by a complete segment. A BEGIN is batched with that segment. */
  *queryBeforeSegment(raw: Uint8Array): Script {
    const { router, group, names } = this.#session;
    if (
      this.#segments.batch.isAtStart &&
      raw.length <= BUFFERED_SIZE_MAX &&
      raw[raw.length - 1] === 0
    ) {
      const sql = router.decodeSql(raw, 5, raw.length - 1);
      const analysis = router.analysis(sql);
      if (opensTransaction(analysis, group)) {
        names.querySent(analysis, false);
        this.#session.onSent(analysis, sql);
        const next = this.#segments.batch.isEmpty ? this.#session.nextStatement : undefined;
        if (next && leadsInBlock(next) && respondEarly(this.#session, { analysis, sql }, raw))
          return;
        const destination = { why: "replicated", replicas: group.members } as const;
        const alone = this.run({
          raw,
          sql,
          analysis,
          ...destination,
          rewriting: undefined,
          locks: none,
        });
        return yield* this.#segments.batch.addBegin({ analysis, sql }, alone);
      }
    }
    yield* this.query(raw);
  }

  /** `originalSql`: the client's SQL, if pgpool has changed it. */
  *query(raw: Uint8Array, originalSql?: string): Script {
    const { router, destinations, names, internalResponses } = this.#session;
    const sql = router.decodeSql(raw, 5, raw.length - 1);
    if (raw[raw.length - 1] !== 0) {
      this.#session.violation(invalidString);
      return;
    }
    const { batch } = this.#segments;
    const { encoding } = router;
    if (!batch.isEmpty) yield* batch.runPending({ analysis: router.analysis(sql), sql });
    if (this.#session.discarding) return;
    if (router.encoding !== encoding) return yield* this.query(raw, originalSql);
    const analysis = router.analysis(sql);
    const withCommands =
      originalSql === undefined ? internalResponses.partsOf(sql, analysis) : undefined;
    if (withCommands !== undefined) return yield* this.#respondToParts(withCommands, sql, analysis);
    const parts = this.#split(sql, analysis);
    if (parts.length > 1) return yield* this.#runParts({ sql, analysis }, parts, originalSql);
    const destination =
      destinations.tryDecide(analysis, sql, "simple") ?? (yield* this.#decide(analysis, sql));
    if (destination.kind === "unknown") return yield* this.#respond(destination, analysis);
    if (destination.kind === "proxy" || names.deallocatedInternal(analysis) !== undefined) {
      const refused = this.#session.group.failed ? "failed_transaction" : undefined;
      const why = destination.kind === "proxy" ? destination.why : refused;
      yield* this.#runInternal(why, sql, analysis);
      return;
    }
    const query = this.#queryFor(raw, sql, analysis, destination);
    this.#session.onSent(analysis, originalSql ?? sql);
    if (batch.isEmpty && respondEarly(this.#session, query, raw)) return;
    const run = this.run(query);
    const [first] = destination.replicas;
    const isInPipeline = this.#session.hasNextRequest || batch.hasInFlight;
    if (
      isInPipeline &&
      isOrderIndependent(query, this.#session.group) &&
      batch.mayPipeline(destination.replicas)
    )
      yield* batch.pipeline(run, first);
    else yield* batch.isEmpty ? run : batch.afterInFlight(run, first);
  }

  /** Fails a Query without running it, unless an earlier error skips it. */
  *reject(error: Uint8Array): Script {
    yield* this.#segments.runPending();
    if (this.#session.discarding) return;
    yield* this.#respond({ kind: "unknown", error }, this.#session.router.analysis(""));
  }

  /** Catalog lookups wait for in-flight reads. */
  *#decide(analysis: StatementAnalysis, sql: string): Script<Destination> {
    const { batch } = this.#segments;
    if (!batch.isAtStart) yield* batch.drain();
    return yield* this.#session.destinations.decide(analysis, sql, "simple");
  }

  #split(sql: string, analysis: StatementAnalysis): readonly QueryPart[] {
    const { router, group, names } = this.#session;
    if (!analysis.multiStatement || group.internal) return none;
    // Do not split: internal statement names reach the nodes only within a multi-statement query.
    if (names.statements.internalNamesIn(analysis).length > 0) return none;
    const status = router.transaction.reportedStatus;
    const context = { status, analyze: (part: string) => router.analysis(part) };
    const areSeveral = group.members.length > 1;
    let parts: readonly QueryPart[] = [{ from: 0, to: sql.length }];
    const lacksSnapshot =
      group.isSnapshotMode && !group.hasSnapshot && leavesBlockOpen(analysis, sql, status);
    if (areSeveral && (lacksSnapshot || needsParts(analysis, sql, status)))
      parts = queryParts(sql, context);
    else if (!group.hasSnapshot && mayPrecedeSnapshot(analysis, status))
      parts = partsBeforeSnapshot(sql, context);
    if (!areSeveral || !mayUseDefaults(analysis)) return parts;
    return parts.flatMap((part) => splitAfterDdl(sql, part, context.analyze));
  }

  /** Runs each part of a query string on all nodes before the next one, up to the first error. */
  *#runParts(whole: StatementText, parts: readonly QueryPart[], originalSql = whole.sql): Script {
    const session = this.#session;
    const { router, group, destinations } = session;
    const cancelsBefore = group.cancels.clientCount;
    session.clearNextRequest();
    yield* this.#segments.batch.drain();
    session.ports.recorder.statement(originalSql);
    const isOneBlock = whole.analysis.blockBehavior === "transactional";
    for (const [index, { from, to, isInBlock = isOneBlock }] of parts.entries()) {
      const sql = whole.sql.slice(from, to);
      const analysis = router.analysis(sql);
      const destination = yield* destinations.decide(analysis, sql, "simple");
      if (destination.kind === "unknown") return yield* this.#respond(destination, analysis);
      if (group.cancels.clientCount > cancelsBefore)
        return yield* this.#respond({ kind: "unknown", error: cancelled }, analysis);
      // All nodes run a whole query string, also its reads, which may have effects that pgpool cannot see.
      const nodes = { why: "multi_statement", replicas: group.members } as const;
      const part = {
        before: whole.sql.slice(0, from),
        isLast: index === parts.length - 1,
        isInBlock,
      };
      const query = this.#queryFor(queryMessage(sql), sql, analysis, nodes);
      router.onSent(analysis);
      const hasFailed = yield* this.#run({ ...query, part }, none);
      if (hasFailed || session.isClientGone) return;
    }
  }

  #queryFor(
    raw: Uint8Array,
    sql: string,
    analysis: StatementAnalysis,
    { why, replicas }: Pick<NodeQuery, "why" | "replicas">,
  ): NodeQuery {
    const { destinations, names, group } = this.#session;
    names.querySent(analysis, group.failed);
    this.#segments.copies.reprepareExecuted(analysis);
    const rewriting = destinations.rewriting(analysis, sql, replicas);
    const locks = destinations.locks(analysis, sql, replicas);
    return { raw, sql, analysis, why, replicas, rewriting, locks };
  }

  /** Runs a query on its nodes. The fast path has already sent it to those in `sent`. */
  *run(query: NodeQuery, sent: readonly Replica[] = none): Script {
    yield* this.#run(query, sent);
  }

  /** Returns whether the query has failed. */
  *#run(query: NodeQuery, sent: readonly Replica[]): Script<boolean> {
    const { raw, sql, analysis, why, replicas, rewriting, locks, part } = query;
    const last = part?.isLast ?? true;
    let message = raw;
    let mapPosition: PositionMap | undefined;
    const lookup = rewriting && {
      expressions: rewriting.expressions,
      onValues: (values: Values) => {
        message = queryMessage(withLiterals(sql, rewriting, values));
        mapPosition = (position) => originalPosition(sql, rewriting, literals(values), position);
      },
    };
    const usesTimestamp = pipelinesTimestamp(query);
    const prelude = preludeOf({
      group: this.#session.group,
      protocol: "simple",
      locks,
      lookups: lookup === undefined || usesTimestamp ? [] : [lookup],
    });
    const exchanges: NodeExchange[] = [];
    const outcome = yield* this.#session.executor.run(
      {
        ...simpleRequest,
        sql,
        analysis: part?.isInBlock ? { ...analysis, blockBehavior: "transactional" } : analysis,
        last,
        requiresSnapshot: readsData(analysis),
        repeatable: analysis.destination === "either",
        prelude,
        onTimestamp: usesTimestamp ? lookup?.onValues : undefined,
        sequenceLocks: locks,
        message: () => message,
        before: (replica) => this.#segments.copies.missingForQuery(analysis, sql, replica),
        onSend: (replica, exchange) => {
          exchanges.push({ replica, exchange });
          const changed =
            part === undefined ? mapPosition : positionAfter(part.before, mapPosition);
          if (changed !== undefined) exchange.mapError = (error) => withPosition(error, changed);
          if (!sent.includes(replica))
            this.#session.ports.recorder.sent(replica, "", sql, analysis, why);
        },
      },
      replicas,
    );
    const { copies } = this.#segments;
    if (outcome.failed)
      copies.onPartialSuccess(
        query,
        outcome.lostAfter ?? statementsForwarded(exchanges),
        exchanges,
      );
    if (last || outcome.failed) {
      const isRefused = yield* this.#finish(analysis, outcome, replicas, "simple");
      if (isRefused && !outcome.failed)
        copies.onPartialSuccess(query, Number.POSITIVE_INFINITY, exchanges);
    } else {
      if (outcome.unsentCompletion !== undefined) this.#session.toClient(outcome.unsentCompletion);
      this.#session.onQueryDone(analysis, false, replicas);
    }
    return outcome.failed;
  }

  *functionCall(raw: Uint8Array): Script {
    yield* this.#segments.runPending();
    if (this.#session.discarding) return;
    const analysis = this.#session.router.analysis(anyWriteSql);
    const replicas = this.#session.group.members;
    let message = raw;
    const oidPrelude = yield* this.#largeObjects.preludeOf(raw, replicas, (bytes) => {
      message = bytes;
    });
    const outcome = yield* this.#session.executor.run(
      {
        ...simpleRequest,
        protocol: "extended", // an internal Query would destroy the client's unnamed statement
        sql: "function call",
        analysis,
        requiresSnapshot: true,
        repeatable: false,
        prelude: oidPrelude,
        message: () => message,
        onSend: () => {},
      },
      replicas,
    );
    yield* this.#finish(analysis, outcome, replicas, "extended");
  }

  /**
   * Ends the internal transaction and sends ReadyForQuery. Returns whether ending it failed on a
   * node.
   */
  *#finish(
    analysis: StatementAnalysis,
    { failed, unsentCompletion, isReadySent }: Outcome,
    replicas: readonly Replica[],
    protocol: Protocol,
  ): Script<boolean> {
    let error: Uint8Array | undefined;
    if (!isReadySent) {
      // The router is not notified of DDL until below. COPY may have consumed the Sync or Flush
      // after the Query.
      const mustWait = analysis.ddlScope !== "nothing" || mayReadCopyData(analysis);
      const last = mustWait ? undefined : this.#session.lastCommit;
      if (this.#session.group.internal)
        error = yield* this.#session.coordinator.finish(protocol, last);
      this.#session.ready(failed ? undefined : (error ?? unsentCompletion));
    }
    this.#session.onQueryDone(analysis, failed || error !== undefined, replicas);
    return error !== undefined;
  }

  *#runInternal(why: ProxyReason | undefined, sql: string, analysis: StatementAnalysis): Script {
    yield* this.#segments.runPending();
    yield* this.#respond(
      yield* this.#session.destinations.withLookups(() =>
        this.#session.internalResponses.respond(why, sql, analysis),
      ),
      analysis,
    );
  }

  /** Handles a multi-statement query that includes pgpool commands. */
  *#respondToParts(
    parts: readonly QueryStringPart[],
    sql: string,
    analysis: StatementAnalysis,
  ): Script {
    yield* this.#segments.runPending();
    const response = yield* this.#session.destinations.withLookups(() =>
      this.#session.internalResponses.respondToParts(parts),
    );
    if (typeof response === "string") {
      yield* this.query(queryMessage(response), sql);
      return;
    }
    if (response instanceof Uint8Array) this.#session.ports.recorder.statement(sql);
    yield* this.#respond(response, analysis);
  }

  /** Sends an internal response to a Query, which also ends the open segment. */
  *#respond(response: Uint8Array | LookupFailure, analysis: StatementAnalysis): Script {
    this.#session.names.querySent(analysis, this.#session.group.failed);
    if (!(response instanceof Uint8Array)) {
      yield* this.#segments.runPending();
      yield* this.#session.group.fail(response.error);
      yield* this.#finish(analysis, notRun, this.#session.group.members, "simple");
      return;
    }
    this.#session.toClient(response);
    const error = yield* this.#session.coordinator.finish("simple", this.#session.lastCommit);
    if (error !== undefined) this.#session.toClient(error);
    this.#session.ready();
  }
}
