/**
 * Handles extended-protocol messages for internal statements. Waits for pending responses first, to
 * preserve order.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { frameOf } from "../../../core/wire/frame.ts";
import type { OwnAnswers } from "../handler/own_answers.ts";
import type { SessionContext } from "../handler/ports.ts";
import { parseComplete } from "../protocol/messages.ts";
import type { Questions } from "./questions.ts";

export class OwnRequests {
  readonly #session: SessionContext;
  readonly #own: OwnAnswers;
  readonly #questions: Questions;

  constructor(session: SessionContext, own: OwnAnswers, questions: Questions) {
    this.#session = session;
    this.#own = own;
    this.#questions = questions;
  }

  parse(name: string, facts: StatementFacts, sql: string): boolean {
    const { replies, transaction } = this.#session;
    if (!replies.empty) return this.#session.waitDrained();
    const error = this.#own.parse(name, sql, facts, transaction.told === "E");
    if (error !== undefined) return this.refuse(error);
    this.#tell(parseComplete);
    return true;
  }

  /** Handles a Bind, Describe, Execute or Close of such a statement or portal. */
  message(bytes: Uint8Array, at: number, end: number): boolean {
    const session = this.#session;
    const { replies, transaction } = session;
    if (!replies.empty) return session.waitDrained();
    const answer = this.#own.answer(frameOf(bytes.slice(at, end)), transaction.told === "E");
    switch (answer.kind) {
      case "ask":
        return this.#questions.first(answer, "extended", false);
      case "error":
        return this.refuse(answer.response);
      case "broken":
        return session.violation(answer.why);
      case "done":
        this.#tell(answer.bytes);
        return true;
    }
  }

  /** Sends a partial response to the client. */
  #tell(bytes: Uint8Array): void {
    const { replies } = this.#session;
    replies.isMidRequest = true;
    replies.toClient(bytes);
  }

  /** Responds to a Describe or Close that needs no server. */
  answer(known: Uint8Array): boolean {
    if (!this.#session.replies.empty) return this.#session.waitDrained();
    this.#tell(known);
    return true;
  }

  /** Responds with this error and rolls back the segment on all nodes. */
  refuse(error: Uint8Array): boolean {
    if (!this.#session.replies.empty) return this.#session.waitDrained();
    return this.#session.segment.refuse(error);
  }
}
