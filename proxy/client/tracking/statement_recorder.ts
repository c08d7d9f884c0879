/** Records a client's statements for the log, SHOW and statistics. */

import type { Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import { isSentToClient } from "../../../core/log/log.ts";
import { redactServerMessage } from "../../../core/log/redact.ts";
import type { RouteReason } from "../../../core/reports/view/route_reasons.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { findPinningFunction } from "../../../core/sql/analysis/builtin_functions.ts";
import { noPoolEffects } from "../../../core/sql/analysis/pool_effects.ts";
import { decodeBackend, errorField, noticeResponse } from "../../../core/wire/backend.ts";
import { forDisplay } from "../../../core/wire/encodings.ts";
import { frameOf } from "../../../core/wire/frame.ts";
import type { BackendSet } from "../../pool/backend_set.ts";
import type { ClientLeases } from "../../pool/shared/lease/client_leases.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import type {
  CallTracker,
  NodeStatementLabel,
  Observer,
  StatementCounter,
  StatementEvents,
} from "../../session/handler/ports.ts";
import type { Session } from "../../session/session.ts";
import { InternalQueryWaits } from "../../stats/internal_query_waits.ts";
import type { Meter } from "../../stats/meter.ts";
import type { Conn } from "../../transport/conn.ts";
import type { EngineServices } from "../engine_services.ts";
import { nameOf } from "./client_log.ts";
import { LastQueries } from "./last_queries.ts";
import { logsMessages, MessageLog, nodeLine } from "./message_log.ts";

interface RecordedClient {
  readonly config: Config;
  readonly conn: Conn;
  readonly log: Log;
  readonly set: BackendSet;
  readonly leases: ClientLeases | undefined;
  readonly meter: Meter;
  readonly monitors: { readonly tracker: CallTracker | undefined };
  readonly session: Pick<Session, "recordLastStatements">;
  /** Sends an asynchronous message to the client. */
  notice(notice: Uint8Array): void;
}

export class StatementRecorder implements StatementEvents {
  readonly waits: InternalQueryWaits;
  readonly #client: RecordedClient;
  readonly #engine: EngineServices;
  /** The last statement on each node. */
  readonly #last: (string | undefined)[] = [];
  readonly #queries = new LastQueries();
  /** Created lazily. */
  #messages: MessageLog | undefined;

  constructor(client: RecordedClient, engine: EngineServices) {
    this.waits = new InternalQueryWaits(engine.steadyClock);
    this.#client = client;
    this.#engine = engine;
  }

  /** For SHOW pool_pools. Decoded, because other clients may use another encoding. */
  lastOn(node: NodeId): string | undefined {
    this.#client.session.recordLastStatements();
    const last = this.#last[node];
    return last && forDisplay(last);
  }

  /** Unlike `lastOn`, the complete query. Only for shared pools. */
  lastQueryOn(node: NodeId): string | undefined {
    this.#client.session.recordLastStatements();
    return this.#queries.get(node, this.#client.leases?.serverOf(node));
  }

  /** Undefined unless message logging is on. */
  get observer(): Observer | undefined {
    if (!logsMessages(this.#client.config)) return undefined;
    this.#messages ??= new MessageLog({
      log: this.#client.log,
      config: () => this.#client.config,
      pidOf: (node) => this.#pidOf(node),
      redact: (text) => this.#engine.process.redact(text),
    });
    return this.#messages;
  }

  #pidOf(node: NodeId): number {
    return this.#client.set.backends[node]?.processId ?? 0;
  }

  get areLogged(): boolean {
    const { log_statement, log_per_node_statement, notice_per_node_statement } =
      this.#client.config;
    return log_statement || log_per_node_statement || notice_per_node_statement;
  }

  statement(sql: string): void {
    const { meter, config, log } = this.#client;
    meter.recordQuery();
    this.waits.statement();
    if (config.log_statement) log.write("LOG", `statement: ${this.#engine.process.redact(sql)}`);
  }

  sent(
    link: NodeLink,
    label: NodeStatementLabel,
    sql: string,
    analysis: StatementAnalysis,
    why: RouteReason,
  ): void {
    const { id } = link;
    const { leases, log, set } = this.#client;
    leases?.state.recordStatement(id, label, sql, analysis);
    if (label === "" || label === "Execute") {
      const { counters } = this.#engine;
      counters.increment(id, analysis.counter);
      counters.routed(id, why);
      this.#client.monitors.tracker?.onSent(id, sql, analysis, why);
      const waited = this.waits.take();
      if (waited > 0) counters.waited(id, why, waited);
    } else this.#client.monitors.tracker?.onPrepareSent(id);
    if (why === "backend_pid" && /pg_terminate_backend/i.test(sql)) {
      const context = `for backend pid:${analysis.signalledPid} on backend node:${id}`;
      log.write("DEBUG1", `found the pg_terminate_backend request ${context}`);
    }
    this.setLastStatement(link, sql, analysis.isAnalysed);
    this.#logSent(id, label, sql);
    // The reset queries would not clear this function's session state.
    if (
      leases === undefined &&
      analysis.userFunctions.length > 0 &&
      findPinningFunction(analysis.userFunctions) !== undefined
    )
      set.markOutdated();
    if (analysis.poolEffects === noPoolEffects) return;
    this.#engine.process.broadcastInvalidation(analysis.poolEffects);
    // In transaction pooling the client's set is not pooled.
    if (analysis.poolEffects.altersRoles && leases === undefined) set.markOutdated();
  }

  /** Unless `isAnalyzed`, `sql` may be only a prefix. */
  setLastStatement({ id }: NodeLink, sql: string, isAnalyzed = true): void {
    const { leases } = this.#client;
    if (leases !== undefined)
      this.#queries.set(id, leases.serverOf(id), isAnalyzed ? sql : undefined);
    this.#last[id] = sql.length > STATEMENT_SHOWN_MAX ? truncate(sql) : sql;
  }

  counterOf(
    { id }: NodeLink,
    analysis: StatementAnalysis,
    why: RouteReason,
    isFurtherNode = false,
  ): StatementCounter {
    const traffic = isFurtherNode ? undefined : this.#client.meter.traffic;
    return this.#engine.counters.boundCounterOf(id, analysis.counter, why, traffic);
  }

  #logSent(node: NodeId, label: NodeStatementLabel, sql: string): void {
    const client = this.#client;
    const { log_per_node_statement, notice_per_node_statement, client_min_messages } =
      client.config;
    if (!log_per_node_statement && !notice_per_node_statement) return;
    const redacted = this.#engine.process.redact(sql);
    const text = label === "" ? redacted : `${label}: ${redacted}`;
    if (log_per_node_statement) client.log.write("LOG", nodeLine(node, this.#pidOf(node), text));
    if (notice_per_node_statement && isSentToClient("NOTICE", client_min_messages)) {
      const message = `DB node id: ${node} statement: ${text}`;
      client.notice(noticeResponse({ severity: "NOTICE", code: "00000", message }));
    }
  }

  unparsable(sql: string): void {
    const { log, conn } = this.#client;
    // Redact first: a truncated password would not be recognized.
    const text = this.#engine.process.redact(sql.slice(0, 100 * UNPARSABLE_LOGGED_MAX));
    const isLong = sql.length > UNPARSABLE_LOGGED_MAX;
    const redacted = isLong ? text.slice(0, UNPARSABLE_LOGGED_MAX) : text;
    const rest = isLong ? `… (${sql.length} characters)` : "";
    log.write("LOG", `Unable to parse the query: "${redacted}${rest}" from ${nameOf(conn.peer)}`);
  }

  onError({ id, queue }: NodeLink, frame: Uint8Array, isQuery: boolean): void {
    const { log } = this.#client;
    const { severity, message } = parseError(frame);
    if (severity === "error") this.#engine.counters.increment(id, severity);
    const sent = this.#last[id] ?? "";
    const node = `DB node id: ${id}`;
    const messageField = `message: "${redactServerMessage(message, sent)}"`;
    // With pipelining, the last statement sent may not be the one that failed.
    if (!isQuery || queue.size > 1) {
      log.write("LOG", `Error message from backend: ${node} ${messageField}`);
      return;
    }
    const context = `${node} backend pid: ${this.#pidOf(id)} statement: "${this.#engine.process.redact(sent)}"`;
    const text = "pool_send_and_wait: Error or notice message from backend: :";
    log.write("LOG", `${text} ${context} ${messageField}`);
  }

  onRetry({ id }: NodeLink, cause: string): void {
    this.#client.log.write("LOG", `retrying a read that failed on node ${id}`, { detail: cause });
  }

  internalQueryFailed({ id }: NodeLink, frame: Uint8Array): void {
    const logged = this.#engine.loggedQueryFailures;
    const key = `${id} ${fieldOf(frame, "C")}`;
    this.#client.log.write(
      logged.has(key) ? "DEBUG1" : "WARNING",
      `internal query failed on node ${id}`,
      {
        detail: parseError(frame).message,
        hint: "Reads that depend on it use the primary or bypass the query cache. Check the role's privileges and timeouts.",
      },
    );
    logged.add(key);
  }

  onFatal({ id }: NodeLink, frame: Uint8Array): void {
    this.#engine.counters.increment(id, parseError(frame).severity);
  }

  /** Logs the reset queries sent to a node. */
  reset(node: NodeId, texts: readonly string[]): void {
    for (const sql of texts) this.#messages?.toNode(node, sql);
  }

  /** Called at session end. */
  end(): void {
    this.#messages?.end();
  }
}

type ServerError = { readonly severity: "panic" | "fatal" | "error"; readonly message: string };

function parseError(frame: Uint8Array): ServerError {
  const report = decodeBackend(frameOf(frame));
  if (report.kind !== "ErrorResponse") return { severity: "error", message: "" };
  const level = errorField(report, "V") ?? errorField(report, "S");
  const severity = level === "PANIC" ? "panic" : level === "FATAL" ? "fatal" : "error";
  return { severity, message: errorField(report, "M") ?? "" };
}

/** Maximum logged characters of an unparsable query. */
const UNPARSABLE_LOGGED_MAX = 10_000;
/** The length of a statement in SHOW pool_pools, in characters. */
const STATEMENT_SHOWN_MAX = 1023;
/** Returns a copy, as a slice would keep the whole text in memory. */
const truncate = (sql: string): string =>
  Buffer.from(forDisplay(sql.slice(0, STATEMENT_SHOWN_MAX))).toString();
