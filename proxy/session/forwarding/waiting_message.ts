/**
 * Fails a client message that is still unsent, after a cancel request or when no connection can be
 * acquired.
 */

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

  /**
   * Whether a cancel request for an internal query is in flight. It could hit the next statement.
   */
  get isBeingCancelled(): boolean {
    return this.#cancelsUnderWay > 0;
  }

  /**
   * The waiting message fails even if the internal query completes before the cancel request
   * arrives.
   */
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

  /**
   * Call when no responses are pending. A cancel request may have missed an internal query or hit a
   * deferred BEGIN.
   */
  refuseIfCancelled(): void {
    const { nodes, replies, stream, transaction } = this.#session;
    const isCancelled = !this.isBeingCancelled && this.#extended.questions.takeCancelled();
    // After a COMMIT without Sync only the server knows the ReadyForQuery status, so let the
    // message run.
    const mayRefuse = isCancelled && !(transaction.isOpen && transaction.status === "I");
    const error = nodes.unbegun?.takeCancelled() ?? (mayRefuse ? cancelled : undefined);
    const { waitingType } = stream;
    if (error && waitingType !== undefined && replies.empty) this.refuse(waitingType, error);
  }

  /** Fails the waiting message. Returns false for a Sync, which keeps waiting. */
  refuse(type: number, error: Uint8Array): boolean {
    if (type === FRONTEND.Sync) return false;
    this.#session.dropStalled();
    if (type === FRONTEND.Query || type === FRONTEND.FunctionCall) this.#queries.refuse(error);
    else this.#extended.ownRequests.refuse(error);
    return true;
  }
}
