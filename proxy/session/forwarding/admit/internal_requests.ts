/**
 * Handles extended-protocol messages for internal statements. Waits for pending responses first, to
 * preserve order.
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { frameOf } from "../../../../core/wire/frame.ts";
import { parseComplete } from "../../../protocol/messages.ts";
import type { InternalResponses } from "../../handler/internal_responses.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { LookupsContext } from "../route/lookups.ts";
import { resolveRoute } from "../route/lookups.ts";
import type { Rejections } from "../transactions/rejections.ts";
import { respond } from "./local_response.ts";
import type { SignalCalls } from "./signal_calls.ts";

export type InternalRequestsContext = Pick<
  SessionCore,
  "responses" | "transaction" | "waitDrained" | "protocolViolation"
> &
  LookupsContext & {
    readonly internalResponses: InternalResponses;
    readonly rejections: Rejections;
    readonly signals: SignalCalls;
  };

export class InternalRequests {
  readonly #session: InternalRequestsContext;

  constructor(session: InternalRequestsContext) {
    this.#session = session;
  }

  parse(name: string, analysis: StatementAnalysis, sql: string): boolean {
    const { responses, transaction } = this.#session;
    if (!responses.empty) return this.#session.waitDrained();
    const error = this.#session.internalResponses.parse(
      name,
      sql,
      analysis,
      transaction.reportedStatus === "E",
    );
    if (error !== undefined) return this.#session.rejections.message(error);
    return respond(this.#session, parseComplete);
  }

  /** Handles a Bind, Describe, Execute or Close of such a statement or portal. */
  message(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const { responses, transaction } = session;
    if (!responses.empty) return session.waitDrained();
    const reply = this.#session.internalResponses.response(
      frameOf(bytes.slice(at, end)),
      transaction.reportedStatus === "E",
    );
    switch (reply.kind) {
      case "lookup":
        return resolveRoute(session, reply, "extended", false);
      case "signal":
        return session.signals.execute(reply.portal, reply.rowsMax);
      case "error":
        return this.#session.rejections.message(reply.response);
      case "broken":
        return session.protocolViolation(reply.why);
      case "done":
        return respond(session, reply.bytes);
    }
  }
}
