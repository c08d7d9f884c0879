/** Fails the client's message that waits and was sent to no server: after a cancel request, or when it gets no connection. */

import { FRONTEND } from "../../../core/wire/codes.ts";
import type { SessionContext } from "../handler/ports.ts";
import { cancelled } from "../protocol/messages.ts";
import type { Extended } from "./extended.ts";
import type { SimpleQueries } from "./simple_queries.ts";

export class WaitingMessage {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly #queries: SimpleQueries;
  #cancelsUnderWay = 0;

  constructor(session: SessionContext, extended: Extended, queries: SimpleQueries) {
    this.#session = session;
    this.#extended = extended;
    this.#queries = queries;
  }

  /** Whether a server has yet to receive a cancel request for a question of pgpool. That would hit the next statement. */
  get isBeingCancelled(): boolean {
    return this.#cancelsUnderWay > 0;
  }

  /** The server may answer pgpool's question before it gets the cancel request. The waiting message fails all the same. */
  noteCancel(sending: Promise<unknown> | undefined): void {
    if (!this.#extended.questions.noteCancel()) return;
    this.#cancelsUnderWay++;
    void Promise.resolve(sending).then(() => this.#session.ports.soon(() => this.#delivered()));
  }

  #delivered(): void {
    const session = this.#session;
    this.#cancelsUnderWay--;
    if (session.ended || !session.replies.empty) return;
    this.refuseIfCancelled();
    session.resume();
    if (!session.ended && session.replies.empty) session.ports.leases?.examineNow();
  }

  /** Must be called when all answers have come. A cancel request may have missed pgpool's question, or have hit a late BEGIN. */
  refuseIfCancelled(): void {
    const { nodes, replies, stream, transaction } = this.#session;
    const isCancelled = !this.isBeingCancelled && this.#extended.questions.takeCancelled();
    // Behind a COMMIT without a Sync only the server knows the status for a ReadyForQuery, so the message runs.
    const mayRefuse = isCancelled && !(transaction.isOpen && transaction.status === "I");
    const error = nodes.unbegun?.takeCancelled() ?? (mayRefuse ? cancelled : undefined);
    const { waitingType } = stream;
    if (error && waitingType !== undefined && replies.empty) this.refuse(waitingType, error);
  }

  /** Answers the waiting message of this type with the error. Returns false for a Sync, which goes on waiting. */
  refuse(type: number, error: Uint8Array): boolean {
    if (type === FRONTEND.Sync) return false;
    this.#session.dropStalled();
    if (type === FRONTEND.Query || type === FRONTEND.FunctionCall) this.#queries.refuse(error);
    else this.#extended.ownRequests.refuse(error);
    return true;
  }
}
