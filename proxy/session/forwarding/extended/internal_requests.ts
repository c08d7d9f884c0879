/**
 * Handles extended-protocol messages for internal statements. Waits for pending responses first, to
 * preserve order.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { frameOf } from "../../../../core/wire/frame.ts";
import type { InternalResponses } from "../../handler/internal_responses.ts";
import { parseComplete } from "../../protocol/messages.ts";
import type { SignalPortal } from "../../statements/signal_messages.ts";
import type { InternalQueries } from "../internal_queries/internal_queries.ts";
import type { SessionCore } from "../session_core.ts";
import type { Segment } from "./segment.ts";

export type InternalRequestsContext = Pick<
  SessionCore,
  "responses" | "transaction" | "waitDrained" | "protocolViolation"
> & {
  readonly internalQueries: InternalQueries;
  readonly segment: Segment;
};

interface ExtendedDeps {
  readonly internal: InternalResponses;

  readonly signals: { execute(portal: SignalPortal, rowsMax: number): boolean };
}

export class InternalRequests {
  readonly #session: InternalRequestsContext;
  readonly #extended: ExtendedDeps;

  constructor(session: InternalRequestsContext, extended: ExtendedDeps) {
    this.#session = session;
    this.#extended = extended;
  }

  parse(name: string, analysis: StatementAnalysis, sql: string): boolean {
    const { responses, transaction } = this.#session;
    if (!responses.empty) return this.#session.waitDrained();
    const error = this.#extended.internal.parse(
      name,
      sql,
      analysis,
      transaction.reportedStatus === "E",
    );
    if (error !== undefined) return this.reject(error);
    this.#send(parseComplete);
    return true;
  }

  /** Handles a Bind, Describe, Execute or Close of such a statement or portal. */
  message(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const { responses, transaction } = session;
    if (!responses.empty) return session.waitDrained();
    const reply = this.#extended.internal.response(
      frameOf(bytes.slice(at, end)),
      transaction.reportedStatus === "E",
    );
    switch (reply.kind) {
      case "lookup":
        return session.internalQueries.resolveRoute(reply, "extended", false);
      case "signal":
        return this.#extended.signals.execute(reply.portal, reply.rowsMax);
      case "error":
        return this.reject(reply.response);
      case "broken":
        return session.protocolViolation(reply.why);
      case "done":
        this.#send(reply.bytes);
        return true;
    }
  }

  /** Sends a partial response to the client. */
  #send(bytes: Uint8Array): void {
    const { responses } = this.#session;
    responses.isMidRequest = true;
    responses.toClient(bytes);
  }

  /** Responds to a Describe or Close that needs no server. */
  reply(response: Uint8Array): boolean {
    if (!this.#session.responses.empty) return this.#session.waitDrained();
    this.#send(response);
    return true;
  }

  /** Responds with this error and rolls back the segment. */
  reject(error: Uint8Array): boolean {
    if (!this.#session.responses.empty) return this.#session.waitDrained();
    return this.#session.segment.reject(error);
  }
}
