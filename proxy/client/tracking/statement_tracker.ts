/**
 * Times a client's statements for track_statements and log_min_duration_statement. It sits between
 * the session and the socket, and exists only while one of them is on.
 */
import type { PrepareOutcome } from "../../../core/base/prepare_outcomes.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import type { RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { BACKEND, FRONTEND } from "../../../core/wire/codes.ts";
import { MessageTap, type TapListener } from "../../../core/wire/message_tap.ts";
import type { StartupRequest } from "../../auth/startup.ts";
import { beginsTransaction } from "../../protocol/effects.ts";
import { LARGE_MESSAGE_SIZE } from "../../protocol/messages.ts";
import { type ByteSink, IDLE } from "../../protocol/pending_response.ts";
import { statementRequestAt } from "../../protocol/statement_request.ts";
import type { CallTracker, RepeatedRequest, RepeatedRoute } from "../../session/handler/ports.ts";
import type { SessionRouter } from "../../session/router/router.ts";
import type { Session } from "../../session/session.ts";
import { isPreparable, ownerKey } from "../../stats/statement_stats.ts";
import type { EngineServices } from "../engine_services.ts";
import type { ClientSource } from "./client_log.ts";
import { type Call, type CallListener, PendingCalls, requestPrefixSize } from "./pending_calls.ts";

export interface TrackedClient {
  readonly conn: ByteSink;
  readonly monitors: { readonly afterTracker: ByteSink };
  readonly request: StartupRequest;
  readonly session: Session;
  readonly source: ClientSource;
}

export const needsTracker = (config: Config): boolean =>
  config.track_statements || config.log_min_duration_statement >= 0;

/** Limits the search for a routed statement, which would be quadratic in a long pipeline. */
const LOOKAHEAD_MAX = 64;
const LOGGED_LENGTH_MAX = 10_000;

const requestListener: TapListener<PendingCalls> = {
  prefixSize: requestPrefixSize,
  onMessage: (calls, type, bytes, from, to) => calls.onRequest(type, bytes, from, to),
};
const responseListener: TapListener<PendingCalls> = {
  prefixSize: () => 1,
  onMessage(calls, type, bytes, from) {
    if (type === BACKEND.ReadyForQuery) calls.onReady(bytes[from] === IDLE);
    else if (type !== BACKEND.DataRow) calls.onResponse(type);
  },
};

/** `call` is the first pending one. A Query is joined if it arrives in several chunks. */
const isOnlyRequest = (call: Call, chunk: Uint8Array): boolean =>
  call.type === FRONTEND.Query
    ? call.next === undefined
    : chunk[0] === FRONTEND.Parse && statementRequestAt(chunk, 0)?.end === chunk.length;

export class StatementTracker implements CallTracker, CallListener, ByteSink {
  readonly #client: TrackedClient;
  readonly #engine: EngineServices;
  readonly #owner: string;
  readonly #calls = new PendingCalls(this);
  readonly #requests = new MessageTap(requestListener);
  readonly #responses = new MessageTap(responseListener);
  /** When the current batch arrived or the previous one completed, whichever is later. */
  #startedAt = 0;
  #waitMs = 0;
  #waitingSince: number | undefined;

  constructor(client: TrackedClient, engine: EngineServices) {
    this.#client = client;
    this.#engine = engine;
    this.#owner = ownerKey(client.request.pool.name, client.request.client.user);
  }

  get router(): SessionRouter {
    return this.#client.session.router;
  }

  // ---------------------------------------------------------------- requests and routes

  fromClient(chunk: Uint8Array): void {
    const calls = this.#calls;
    const { isIdle } = calls;
    this.#requests.push(calls, chunk);
    const call = isIdle ? calls.running : undefined;
    if (call !== undefined) call.isAlone = isOnlyRequest(call, chunk);
  }

  onFastPath(request: RepeatedRequest, route?: RepeatedRoute): void {
    const call = this.#calls.addRepeated(request);
    this.#calls.lastRouted = call;
    if (route === undefined) return;
    this.#calls.lastSent = call;
    if (request.sql === "") call.stored = route;
    this.#setRoute(call, route.link.id, route.reason);
  }

  onSent(node: NodeId, sql: string, analysis: StatementAnalysis, reason: RouteReason): void {
    // A statement for several nodes counts for the primary.
    const isFinal = this.#isPrimary(node) || (analysis.readBits !== 0 && reason !== "replicated");
    let call = this.#findUnrouted(sql);
    if (call !== undefined) {
      if (isFinal) this.#calls.lastRouted = call;
      // Other analyses may depend on the session or on parameter values.
      if (analysis.isStateless) call.analysis ??= analysis;
    } else if (analysis.statement.kind !== "transaction") {
      // A retry or a rewritten query. A deferred BEGIN has already completed.
      call = this.#calls.running;
    }
    if (call === undefined) return;
    this.#calls.lastSent = call;
    if (isFinal || call.node === undefined) this.#setRoute(call, node, reason);
  }

  /** Applies to the call that `onFastPath` or `onSent` reported last. */
  onPrepareOutcome(outcome: PrepareOutcome): void {
    const call = this.#calls.lastSent;
    if (call !== undefined) call.prepareOutcome = outcome;
  }

  /** Applies to the Parse that starts the request. */
  onUnnamedParseOutcome(outcome: PrepareOutcome): void {
    const { head } = this.#calls;
    if (head?.prepares && head.statement !== undefined) head.statement.outcome ??= outcome;
  }

  onPrepareSent(node: NodeId): void {
    const { head } = this.#calls;
    if (head?.prepares) head.node ??= node;
  }

  onCacheHit(): void {
    const call = this.#calls.running;
    if (call !== undefined) call.servedBy = "cache";
  }

  #findUnrouted(sql: string): Call | undefined {
    const { lastRouted, head } = this.#calls;
    let call = lastRouted === undefined ? head : lastRouted.next;
    for (let left = LOOKAHEAD_MAX; call !== undefined && left > 0; left--, call = call.next)
      if (call.executes && call.servedBy !== "cache" && call.sql === sql) return call;
    return undefined;
  }

  #setRoute(call: Call, node: NodeId, reason: RouteReason): void {
    call.node = node;
    call.reason = reason;
    call.servedBy = this.#isPrimary(node) ? "primary" : "standby";
  }

  #isPrimary(node: NodeId): boolean {
    const client = this.#client;
    const { primary } = this.#engine.state;
    if (primary !== undefined) return node === primary;
    return client.request.standby === undefined && node === client.session.primaryLink.id;
  }

  // ---------------------------------------------------------------- timing

  onBusy(): void {
    this.#startedAt = this.#engine.steadyClock();
    this.#waitMs = 0;
  }

  beginWait(): void {
    this.#waitingSince ??= this.#engine.steadyClock();
  }

  endWait(): void {
    if (this.#waitingSince === undefined) return;
    this.#waitMs += this.#waitedUntil(this.#engine.steadyClock());
    this.#waitingSince = undefined;
  }

  #waitedUntil(now: number): number {
    return now - Math.max(this.#waitingSince ?? now, this.#startedAt);
  }

  onBatch(calls: readonly Call[]): void {
    const { config, steadyClock } = this.#engine;
    const now = steadyClock();
    const elapsedMs = now - this.#startedAt;
    // A cancelled statement is still waiting. A running one is not, but its successor may be.
    const waitMs = this.#waitMs + (calls[0]?.hasFailed ? this.#waitedUntil(now) : 0);
    this.#startedAt = now;
    this.#waitMs = 0;
    if (calls.length === 0) return;
    if (config.track_statements) this.#record(calls, elapsedMs, waitMs);
    const thresholdMs = config.log_min_duration_statement;
    if (thresholdMs >= 0 && elapsedMs >= thresholdMs) this.#log(calls, elapsedMs, waitMs);
  }

  /**
   * PostgreSQL sends the responses of a batch together, so its statements share the time equally.
   * The BEGIN that drivers prepend gets none.
   */
  #record(calls: readonly Call[], elapsedMs: number, waitMs: number): void {
    const { statements } = this.#engine.meters;
    let sharing = calls.length;
    for (let at = 0; at < calls.length; at++) {
      const call = calls[at] as Call;
      const analysis = call.analysis ?? this.router.analysis(call.sql);
      const isPrepended = at === 0 && sharing > 1 && beginsTransaction(analysis);
      if (isPrepended) sharing--;
      const share = isPrepended ? 0 : 1 / sharing;
      call.prepareOutcome ??= call.statement?.outcome ?? this.#defaultOutcome(call, analysis);
      statements.record(this.#owner, analysis, call, elapsedMs * share, waitMs * share);
    }
  }

  /** For a call that did not reach the statement cache. */
  #defaultOutcome(call: Call, analysis: StatementAnalysis): PrepareOutcome {
    if (call.servedBy === "cache") return "cached";
    // Transaction control has no plan to reuse.
    if (call.isNamed && analysis.statement.kind !== "transaction") return "prepared_by_client";
    if (!this.#engine.config.auto_prepare || this.#client.request.pool.mode === "session")
      return "disabled";
    if (!analysis.isAnalysed) return "too_long";
    if (!isPreparable(analysis)) return "unsupported";
    if (call.sql.length > LARGE_MESSAGE_SIZE) return "too_long";
    if (!call.isAlone) return "pipelined";
    return call.hasFailed ? "rejected" : "not_sent_alone";
  }

  #log(calls: readonly Call[], elapsedMs: number, waitMs: number): void {
    const nodes = new Set(calls.flatMap(({ node, servedBy }) => node ?? servedBy ?? []));
    // Redact first: a truncated password would not be recognized.
    const texts = [...new Set(calls.map(({ sql }) => sql))].map((sql) =>
      this.#engine.process.redact(sql),
    );
    const text = texts.join("; ");
    const label = calls.every(({ prepares }) => prepares) ? "prepare" : "statement";
    const fields = [
      `duration: ${elapsedMs.toFixed(3)} ms`,
      `node: ${[...nodes].join(",") || "none"}`,
      `pool wait: ${waitMs.toFixed(3)} ms`,
      `${label}: ${text.slice(0, LOGGED_LENGTH_MAX)}${text.length > LOGGED_LENGTH_MAX ? "…" : ""}`,
    ];
    // The session's log could send the client a notice in the middle of this response.
    const { source } = this.#client;
    this.#engine.log.as(source, source).write("LOG", fields.join("  "));
  }

  end(isAborted: boolean): void {
    this.#calls.end(isAborted);
  }

  // ---------------------------------------------------------------- ByteSink

  send(bytes: Uint8Array): boolean {
    this.#responses.push(this.#calls, bytes);
    return this.#client.monitors.afterTracker.send(bytes);
  }

  pause(): void {
    this.#client.conn.pause();
  }

  resume(): void {
    this.#client.conn.resume();
  }

  get reportsHangup(): boolean {
    return this.#client.conn.reportsHangup === true;
  }
}
