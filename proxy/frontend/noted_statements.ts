/** Records a client's statements for the log, SHOW and statistics. */

import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import type { Config } from "../../core/config/schema.ts";
import { isToldToClient } from "../../core/log/log.ts";
import { redactAnswer } from "../../core/log/redact.ts";
import type { RouteReason } from "../../core/routing/reasons.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { nothingKept } from "../../core/sql/analysis/kept_connections.ts";
import { lastingAmong } from "../../core/sql/analysis/own_functions.ts";
import { decodeBackend, errorField, noticeResponse } from "../../core/wire/backend.ts";
import { asShown } from "../../core/wire/encodings.ts";
import { frameOf } from "../../core/wire/frame.ts";
import type { BackendSet } from "../pool/pool.ts";
import type { RepetitionCounter } from "../session/forwarding/fast_path/relayed_routes.ts";
import type { NodeStatementLabel, Observer, StatementNotes } from "../session/handler/ports.ts";
import type { NodeLink } from "../session/protocol/due_response.ts";
import { fieldOf } from "../session/protocol/server_frames.ts";
import type { Session } from "../session/session.ts";
import type { Meter } from "../stats/meter.ts";
import { QuestionWaits } from "../stats/question_waits.ts";
import type { ClientLeases } from "../transaction_pool/client_leases.ts";
import type { Conn } from "../transport/conn.ts";
import { nameOf } from "./client_log.ts";
import type { EngineServices } from "./engine_services.ts";
import { logsMessages, MessageLog, nodeLine } from "./message_log.ts";

interface NotedClient {
  readonly config: Config;
  readonly conn: Conn;
  readonly log: Log;
  readonly set: BackendSet;
  readonly leases: ClientLeases | undefined;
  readonly meter: Meter;
  readonly session: Pick<Session, "noteLastStatements">;
  /** Sends an asynchronous message to the client. */
  notice(notice: Uint8Array): void;
}

export class NotedStatements implements StatementNotes {
  readonly waits: QuestionWaits;
  readonly #client: NotedClient;
  readonly #engine: EngineServices;
  /** The last statement on each node. */
  readonly #last: (string | undefined)[] = [];
  /** Created lazily. */
  #messages: MessageLog | undefined;

  constructor(client: NotedClient, engine: EngineServices) {
    this.waits = new QuestionWaits(engine.steadyClock);
    this.#client = client;
    this.#engine = engine;
  }

  /** For SHOW pool_pools. Bytes that are not UTF-8 become U+FFFD, as other clients could not decode them. */
  lastOn(node: NodeId): string | undefined {
    this.#client.session.noteLastStatements();
    const last = this.#last[node];
    return last && asShown(last);
  }

  /** Undefined unless message logging is on. */
  get observer(): Observer | undefined {
    if (!logsMessages(this.#client.config)) return undefined;
    this.#messages ??= new MessageLog({
      log: this.#client.log,
      config: () => this.#client.config,
      pidOf: (node) => this.#pidOf(node),
      shown: (text) => this.#engine.shown(text),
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
    meter.noteQuery();
    this.waits.statement();
    if (config.log_statement) log.write("LOG", `statement: ${this.#engine.shown(sql)}`);
  }

  sent(
    link: NodeLink,
    label: NodeStatementLabel,
    sql: string,
    facts: StatementFacts,
    why: RouteReason,
  ): void {
    const { id } = link;
    const { leases, log, set } = this.#client;
    leases?.note(id, label, sql, facts);
    if (label === "" || label === "Execute") {
      const { counters } = this.#engine;
      counters.statement(id, facts.counter);
      counters.routed(id, why);
      const waited = this.waits.take();
      if (waited > 0) counters.waited(id, why, waited);
    }
    if (why === "backend_pid" && /pg_terminate_backend/i.test(sql)) {
      const whose = `for backend pid:${facts.signalledPid} on backend node:${id}`;
      log.write("DEBUG1", `found the pg_terminate_backend request ${whose}`);
    }
    this.setLastStatement(link, sql);
    this.#logSent(id, label, sql);
    // The reset queries would not clear this function's session state.
    if (leases === undefined && facts.runs.length > 0 && lastingAmong(facts.runs) !== undefined)
      set.isOutdated = true;
    if (facts.kept === nothingKept) return;
    this.#engine.keptConcerned(facts.kept);
    // In transaction pooling the client's set is not pooled.
    if (facts.kept.altersRoles && leases === undefined) set.isOutdated = true;
  }

  setLastStatement({ id }: NodeLink, sql: string): void {
    this.#last[id] = sql.length > STATEMENT_SHOWN_MAX ? shortened(sql) : sql;
  }

  counterOf(
    { id }: NodeLink,
    facts: StatementFacts,
    why: RouteReason,
    isFurtherNode = false,
  ): RepetitionCounter {
    const traffic = isFurtherNode ? undefined : this.#client.meter.traffic;
    return this.#engine.counters.repetitionsOf(id, facts.counter, why, traffic);
  }

  #logSent(node: NodeId, label: NodeStatementLabel, sql: string): void {
    const client = this.#client;
    const { log_per_node_statement, notice_per_node_statement, client_min_messages } =
      client.config;
    if (!log_per_node_statement && !notice_per_node_statement) return;
    const shown = this.#engine.shown(sql);
    const text = label === "" ? shown : `${label}: ${shown}`;
    if (log_per_node_statement) client.log.write("LOG", nodeLine(node, this.#pidOf(node), text));
    if (notice_per_node_statement && isToldToClient("NOTICE", client_min_messages)) {
      const message = `DB node id: ${node} statement: ${text}`;
      client.notice(noticeResponse({ severity: "NOTICE", code: "00000", message }));
    }
  }

  unparsable(sql: string): void {
    const { log, conn } = this.#client;
    // Redact first: a truncated password would not be recognized.
    const text = this.#engine.shown(sql.slice(0, 100 * UNPARSABLE_LOGGED_MAX));
    const isLong = sql.length > UNPARSABLE_LOGGED_MAX;
    const shown = isLong ? text.slice(0, UNPARSABLE_LOGGED_MAX) : text;
    const rest = isLong ? `… (${sql.length} characters)` : "";
    log.write("LOG", `Unable to parse the query: "${shown}${rest}" from ${nameOf(conn.peer)}`);
  }

  refused({ id, queue }: NodeLink, frame: Uint8Array, isQuery: boolean): void {
    const { log } = this.#client;
    const { severity, message } = errorIn(frame);
    if (severity === "error") this.#engine.counters.failure(id, severity);
    const sent = this.#last[id] ?? "";
    const node = `DB node id: ${id}`;
    const said = `message: "${redactAnswer(message, sent)}"`;
    // With pipelining, the last statement sent may not be the one that failed.
    if (!isQuery || queue.size > 1) {
      log.write("LOG", `Error message from backend: ${node} ${said}`);
      return;
    }
    const whose = `${node} backend pid: ${this.#pidOf(id)} statement: "${this.#engine.shown(sent)}"`;
    const text = "pool_send_and_wait: Error or notice message from backend: :";
    log.write("LOG", `${text} ${whose} ${said}`);
  }

  internalQueryFailed({ id }: NodeLink, frame: Uint8Array): void {
    const logged = this.#engine.loggedQueryFailures;
    const key = `${id} ${fieldOf(frame, "C")}`;
    this.#client.log.write(
      logged.has(key) ? "DEBUG1" : "WARNING",
      `internal query failed on node ${id}`,
      {
        detail: errorIn(frame).message,
        hint: "Reads that depend on it use the primary or bypass the query cache. Check the role's privileges and timeouts.",
      },
    );
    logged.add(key);
  }

  serverEnds({ id }: NodeLink, frame: Uint8Array): void {
    this.#engine.counters.failure(id, errorIn(frame).severity);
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

function errorIn(frame: Uint8Array): ServerError {
  const report = decodeBackend(frameOf(frame));
  if (report.kind !== "ErrorResponse") return { severity: "error", message: "" };
  const word = errorField(report, "V") ?? errorField(report, "S");
  const severity = word === "PANIC" ? "panic" : word === "FATAL" ? "fatal" : "error";
  return { severity, message: errorField(report, "M") ?? "" };
}

/** Maximum logged characters of an unparsable query. */
const UNPARSABLE_LOGGED_MAX = 10_000;
/** The length of a statement in SHOW pool_pools, in characters. */
const STATEMENT_SHOWN_MAX = 1023;
/** Returns a copy, as a slice would keep the whole text in memory. */
const shortened = (sql: string): string =>
  Buffer.from(asShown(sql.slice(0, STATEMENT_SHOWN_MAX))).toString();
