/**
 * Fast path for the most frequent simple queries in native replication: BEGIN, COMMIT, single-node
 * reads, and writes in a transaction. Nodes get the statement in the same order as on the general
 * path, each after the previous ones succeed. On anything else (error, notice, row count mismatch,
 * lost node) a script takes over as if it had run from the start. Scripts call many more functions,
 * which is slow with a cold CPU instruction cache.
 */
import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { type Rewriting, withLiterals } from "../../../../core/sql/rewrite/rewrite.ts";
import { FRONTEND } from "../../../../core/wire/codes.ts";
import { areEqual } from "../../../../core/wire/compare.ts";
import { mayUseNames } from "../../../protocol/effects.ts";
import { BUFFERED_SIZE_MAX, queryMessage } from "../../../protocol/messages.ts";
import { FAILED, IDLE, IN_TRANSACTION } from "../../../protocol/pending_response.ts";
import { isSuccessResponse } from "../../../protocol/success_response.ts";
import { sqlOfQuery } from "../../router/sql_decoder.ts";
import type { Destination } from "../destinations.ts";
import type { SegmentsHost } from "../extended/segments_host.ts";
import type { Replica } from "../replica.ts";
import { type NodeQuery, pipelinesTimestamp } from "../replicated_queries.ts";
import {
  decodeTimestamp,
  startsWithTimestamp,
  TIMESTAMP_RESPONSE_SIZE,
  withTimestampRequest,
} from "../timestamp_request.ts";
import { DeferredState } from "./deferred_state.ts";
import { CachedQuery, QueryPatternCache } from "./query_pattern_cache.ts";

const none: readonly never[] = [];

interface Session extends SegmentsHost {
  /** Whether a statement can be sent and its response forwarded with no other checks. */
  readonly allowsFastPath: boolean;
  /** Hands the query to a script. It went to the nodes in `onSent` `seconds` ago. */
  takeOver(query: NodeQuery, sent: readonly Replica[], seconds: number): void;
  fromNode(link: Replica, chunk: Uint8Array): void;
}

export class ReplicationFastPath {
  readonly #session: Session;
  readonly deferredState: DeferredState;
  readonly cached: QueryPatternCache;
  #running: NodeQuery | undefined;
  #seconds = 0;
  /** How many nodes were sent the statement, and how many have responded. */
  #sent = 0;
  #responded = 0;
  /** The client gets this response once all other nodes have sent the same. */
  #firstResponse: Uint8Array | undefined;
  /** The main node's timestamp, used to rewrite the query for the other nodes. */
  #timestampResponse: Uint8Array | undefined;

  constructor(session: Session) {
    this.#session = session;
    this.deferredState = new DeferredState(session);
    this.cached = new QueryPatternCache(session);
  }

  get isRunning(): boolean {
    return this.#running !== undefined;
  }

  /** Sends the chunk if it is a single Query with a cached pattern. */
  tryCached(chunk: Uint8Array): boolean {
    const { deferredState } = this;
    if (this.#running !== undefined || chunk[0] !== FRONTEND.Query) return false;
    const cached = this.cached.find(chunk, deferredState.epoch);
    if (cached === undefined || !deferredState.allows(cached.analysis.fastPathKind)) return false;
    if (this.#needsChecks(cached.analysis)) return false;
    if (this.#session.ports.policies.isActive && !this.#admits(cached, chunk)) return false;
    cached.store(chunk, cached.form);
    deferredState.onSent(cached.analysis);
    if (cached.counters === undefined) this.#session.ports.recorder.statement(cached.sql);
    this.#begin(cached, chunk);
    return true;
  }

  /** The general path sends the error of a rejected Query. */
  #admits({ analysis }: CachedQuery, query: Uint8Array): boolean {
    const { client, router } = this.#session;
    return client.admission.check({ analysis, sql: sqlOfQuery(query, router) }) === undefined;
  }

  /** Sends a Query if it qualifies for the fast path. */
  start(raw: Uint8Array, hasNextRequest: boolean): boolean {
    const session = this.#session;
    const status = this.#status;
    if (status === undefined || raw.length > BUFFERED_SIZE_MAX) return false;
    if (!this.deferredState.isDeferring && !session.allowsFastPath) return false;
    if (raw[raw.length - 1] !== 0 || session.router.rewriter.parserReloading !== undefined)
      return false;
    const sql = session.router.decodeSql(raw, 5, raw.length - 1);
    const analysis = session.router.analysis(sql);
    const { fastPathKind } = analysis;
    // Only a script can pipeline the next request, and never after a multi-node write.
    const mayLead = fastPathKind !== "write" || session.group.members.length === 1;
    if (fastPathKind === "other" || (mayLead && hasNextRequest)) return false;
    if (this.#needsChecks(analysis)) return false;
    // A script prepares these statements where they are missing.
    if (mayUseNames(analysis, sql)) return false;
    if (fastPathKind !== "read" && status !== (fastPathKind === "begin" ? IDLE : IN_TRANSACTION))
      return false;
    const destination = this.#decide(analysis, sql, status);
    if (destination?.kind !== "replicas") return false;
    const { why, replicas } = destination;
    if (fastPathKind === "read" && (replicas.length > 1 || session.group.lacksSnapshots))
      return false;
    let query: NodeQuery = { raw, sql, analysis, why, replicas, rewriting: undefined, locks: none };
    if (analysis.usesCurrentTime || analysis.fills.length > 0 || analysis.inserts.length > 0) {
      if (session.destinations.locks(analysis, sql, replicas).length > 0) return false;
      const rewriting = session.destinations.rewriting(analysis, sql, replicas);
      query = { ...query, rewriting };
      if (rewriting !== undefined && !pipelinesTimestamp(query)) return false;
    }
    this.deferredState.onSent(analysis);
    session.ports.recorder.statement(sql);
    if (this.deferredState.isDeferring) this.cached.onRouted(query, this.deferredState.epoch);
    this.#begin(query, raw);
    return true;
  }

  /**
   * Only a script can check deferred constraints on the main node before COMMIT
   * (`CommitCoordinator`).
   */
  #needsChecks({ fastPathKind }: StatementAnalysis): boolean {
    const { router, group } = this.#session;
    if (fastPathKind !== "commit" || router.catalog.deferredKeys.exist === false) return false;
    return (
      group.members.length > 1 && (this.deferredState.hasWrite || router.transaction.wroteData)
    );
  }

  #begin(query: NodeQuery, raw: Uint8Array): void {
    this.#session.others.onStatementStart();
    this.#running = query;
    this.#sent = this.#responded = this.#seconds = 0;
    this.#send(query, raw);
  }

  #decide(analysis: StatementAnalysis, sql: string, status: number): Destination | undefined {
    const { group } = this.#session;
    // No setting and no catalog entry changes this.
    const goesToAll = analysis.fastPathKind !== "read" && status === IN_TRANSACTION;
    if (goesToAll && analysis.fills.length === 0)
      return { kind: "replicas", replicas: group.members, why: "replicated" };
    return this.deferredState.decide(analysis, sql);
  }

  /** The transaction status of all nodes; undefined when it has failed, or when one differs or is not ready. */
  get #status(): number | undefined {
    const { members } = this.#session.group;
    const status = members[0]?.status;
    if (status === FAILED) return undefined;
    for (const each of members) if (!each.isIdle || each.status !== status) return undefined;
    return status;
  }

  /** Sends the statement to the nodes that may run it now. `message` is the Query for these. */
  #send(query: NodeQuery, message: Uint8Array): void {
    const { analysis, replicas } = query;
    const { fastPathKind } = analysis;
    const count = replicas.length;
    let needsTimestamp = false;
    let to = count;
    if (fastPathKind === "write" && this.#sent === 0) {
      to = 1;
      needsTimestamp = count > 1 && isRewritten(query);
    }
    if (fastPathKind === "commit" && count > 1) {
      to = this.#sent === 0 ? 1 : Math.max(count - 1, this.#sent + 1);
      if (this.#sent > 0) this.#session.group.setCommitRole(replicas);
    }
    for (; this.#sent < to; this.#sent++) {
      const at = replicaIndex(fastPathKind, count, this.#sent);
      const replica = replicas[at] as Replica;
      this.#recordSent(query, replica, at);
      const accepts = needsTimestamp
        ? replica.sendFastPath(withTimestampRequest(message), 2)
        : replica.sendFastPath(message);
      if (!accepts) this.#session.client.stream.pauseForNodes();
    }
  }

  #recordSent(query: NodeQuery, replica: Replica, at: number): void {
    const counter = query instanceof CachedQuery ? query.counters?.[at] : undefined;
    replica.lastCounted = counter && query;
    const { ports } = this.#session;
    if (counter !== undefined) {
      counter.add();
      if (at === 0) ports.tracker?.onSent(replica.id, query.sql, query.analysis, query.why);
    } else ports.recorder.sent(replica, "", query.sql, query.analysis, query.why);
  }

  /** Returns false if a script must handle this response. */
  receive(replica: Replica, chunk: Uint8Array): boolean {
    const running = this.#running;
    if (running === undefined) return false;
    const missing = replica.fastPathSent - replica.fastPathReceived;
    if (missing === 2) return this.#receiveTimestamp(replica, chunk);
    if (missing === 0 || !this.#isSuccess(chunk, running.analysis, replica)) {
      this.stop();
      return false;
    }
    replica.fastPathReceived++;
    this.#responded++;
    if (this.#responded === running.replicas.length) this.#end(running, chunk);
    else {
      this.#firstResponse ??= copyResponse(chunk);
      if (this.#responded === this.#sent)
        this.#send(running, queryForOthers(running, this.#timestampResponse));
    }
    return true;
  }

  /** Reads the main node's timestamp, and the statement's response if it follows. */
  #receiveTimestamp(replica: Replica, chunk: Uint8Array): boolean {
    if (!startsWithTimestamp(chunk)) {
      this.stop();
      return false;
    }
    replica.fastPathReceived++;
    this.#timestampResponse = chunk.slice(0, TIMESTAMP_RESPONSE_SIZE);
    // Handle the rest as a separate chunk, here or in a script.
    if (chunk.length > TIMESTAMP_RESPONSE_SIZE)
      this.#session.fromNode(replica, chunk.subarray(TIMESTAMP_RESPONSE_SIZE));
    return true;
  }

  #isSuccess(chunk: Uint8Array, { fastPathKind }: StatementAnalysis, { status }: Replica): boolean {
    if (this.#firstResponse !== undefined) return areEqual(chunk, this.#firstResponse);
    const next =
      fastPathKind === "begin" ? IN_TRANSACTION : fastPathKind === "commit" ? IDLE : status;
    return isSuccessResponse(chunk, next);
  }

  #end(query: NodeQuery, response: Uint8Array): void {
    this.#running = this.#firstResponse = this.#timestampResponse = undefined;
    const status = response[response.length - 1] as number;
    for (const replica of query.replicas) {
      replica.resetFastPath();
      replica.onReadyForQuery(status);
      replica.commit = "free";
    }
    this.#session.toClient(response);
    this.deferredState.onDone(query);
  }

  /** Called once per second. */
  tick(): void {
    this.#seconds++;
    this.cached.tick();
  }

  /** Hands the current statement, if any, to a script. */
  stop(): void {
    this.deferredState.apply();
    const running = this.#running;
    if (running === undefined) return;
    const { replicas, analysis } = running;
    const received: { readonly replica: Replica; readonly response: Uint8Array | undefined }[] = [];
    const sent: Replica[] = [];
    for (let index = 0; index < this.#sent; index++) {
      const replica = replicas[
        replicaIndex(analysis.fastPathKind, replicas.length, index)
      ] as Replica;
      sent.push(replica);
      if (index === 0 && this.#timestampResponse !== undefined)
        received.push({ replica, response: this.#timestampResponse });
      if (replica.fastPathReceived === replica.fastPathSent)
        received.push({ replica, response: this.#firstResponse });
      replica.fastPathReceived = 0;
    }
    this.#running = this.#firstResponse = this.#timestampResponse = undefined;
    this.#session.takeOver(running, sent, this.#seconds);
    for (const { replica, response } of received)
      if (response) this.#session.fromNode(replica, response);
  }
}

const isRewritten = (query: NodeQuery): boolean =>
  (query instanceof CachedQuery ? query.template : query.rewriting) !== undefined;

/**
 * The Query for the nodes after the first, rewritten with the first node's timestamp if one was
 * requested.
 */
function queryForOthers(query: NodeQuery, timestampResponse: Uint8Array | undefined): Uint8Array {
  if (timestampResponse === undefined) return query.raw;
  const time = decodeTimestamp(timestampResponse);
  const template = query instanceof CachedQuery ? query.template : undefined;
  if (template !== undefined) return template.queryOf(query.raw, time);
  return queryMessage(withLiterals(query.sql, query.rewriting as Rewriting, [time]));
}

/** Responses without rows, cached by length. Most repeat, such as `UPDATE 1`. */
const shortResponses = new Array<Uint8Array | undefined>(32).fill(undefined);

function copyResponse(response: Uint8Array): Uint8Array {
  const { length } = response;
  if (length >= shortResponses.length) return response.slice();
  const cached = shortResponses[length];
  if (cached !== undefined && areEqual(cached, response)) return cached;
  const copy = new Uint8Array(response);
  shortResponses[length] = copy;
  return copy;
}

/** The main node commits last, since other sessions wait for its locks (`CommitCoordinator`). */
const replicaIndex = (
  plainKind: StatementAnalysis["fastPathKind"],
  count: number,
  index: number,
): number => (plainKind === "commit" ? (index + 1) % count : index);
