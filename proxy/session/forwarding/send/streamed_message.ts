/** Forwards a long client message piece by piece, and scans the SQL in it. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { StreamedSql } from "./streamed_sql.ts";

type StreamedMessageContext = Pick<
  SessionCore,
  "out" | "ports" | "primaryLink" | "retryBuffer" | "router"
>;

export class StreamedMessage {
  readonly #session: StreamedMessageContext;
  #sql: StreamedSql | undefined;

  constructor(session: StreamedMessageContext) {
    this.#session = session;
  }

  /** Call before an incomplete message is handled. */
  reset(): void {
    this.#sql = undefined;
  }

  /** Analyses the beginning of a long query string. The result is updated while the rest streams to the server. */
  analyse(prefix: string): StatementAnalysis {
    this.#sql = new StreamedSql(this.#session.router.analyzePrefix(prefix));
    return this.#sql.analysis;
  }

  /** Returns whether a node receives the message. */
  begin(bytes: Uint8Array, at: number): boolean {
    this.#session.retryBuffer.invalidate();
    const isRead = this.#session.out.beginMessage(bytes.length);
    if (isRead) this.#scan(bytes.subarray(at), false);
    return isRead;
  }

  forwardRest(bytes: Uint8Array, isLast: boolean): void {
    this.#scan(bytes, isLast);
    if (isLast) this.reset();
    this.#session.out.forwardRest(bytes.length, isLast);
  }

  #scan(bytes: Uint8Array, isLast: boolean): void {
    const { ports, primaryLink } = this.#session;
    const streamed = this.#sql;
    const sql = streamed?.scan(bytes, isLast);
    // As for a Parse, only the names of settings are recorded. The execution is recorded separately.
    if (streamed !== undefined && sql !== undefined)
      ports.leases?.state.recordStatement(primaryLink.id, "Parse", sql, streamed.analysis);
  }
}
