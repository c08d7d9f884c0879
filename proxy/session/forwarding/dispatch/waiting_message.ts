/**
 * Fails a client message that is still unsent, after a cancel request or when no connection can be
 * acquired.
 */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import { cancelled } from "../../protocol/messages.ts";
import type { SessionContext } from "../context.ts";
import type { Extended } from "../extended/extended.ts";
import type { SimpleQueries } from "../simple/simple_queries.ts";

export class WaitingMessage {
  readonly #session: SessionContext;
  readonly #extended: Extended;
  readonly #queries: SimpleQueries;
  #cancelsInFlight = 0;

  constructor(session: SessionContext, extended: Extended, queries: SimpleQueries) {
    this.#session = session;
    this.#extended = extended;
    this.#queries = queries;
    extended.internalQueries.onRejection = (error) => this.rejectAndResume(error);
  }

  /**
   * Whether a cancel request for an internal query is in flight. It could hit the next statement.
   */
  get isBeingCancelled(): boolean {
    return this.#cancelsInFlight > 0;
  }

  /**
   * The waiting message fails even if the internal query completes before the cancel request
   * arrives.
   */
  onCancel(sending: Promise<unknown> | undefined): void {
    if (!this.#extended.internalQueries.onCancel()) return;
    this.#cancelsInFlight++;
    void Promise.resolve(sending).then(() => this.#session.ports.soon(() => this.#delivered()));
  }

  #delivered(): void {
    const session = this.#session;
    this.#cancelsInFlight--;
    if (session.ended || !session.responses.empty) return;
    this.rejectIfCancelled();
    session.resume();
    if (!session.ended && session.responses.empty) session.ports.leases?.inspectNow();
  }

  /**
   * Call when no responses are pending. A cancel request may have missed an internal query or hit a
   * deferred BEGIN.
   */
  rejectIfCancelled(): void {
    const { nodes, responses, stream, transaction } = this.#session;
    const isCancelled = !this.isBeingCancelled && this.#extended.internalQueries.takeCancelled();
    // After a COMMIT without Sync only the server knows the ReadyForQuery status, so let the
    // message run.
    const mayRefuse = isCancelled && !(transaction.isOpen && transaction.status === "I");
    const error = nodes.deferred?.takeCancelled() ?? (mayRefuse ? cancelled : undefined);
    const { waitingType } = stream;
    if (error && waitingType !== undefined && responses.empty) this.reject(waitingType, error);
  }

  rejectAndResume(error: Uint8Array): void {
    const session = this.#session;
    const type = session.stream.waitingType;
    if (session.ended || type === undefined || !session.responses.empty) return;
    this.reject(type, error);
    session.resume();
    if (!session.ended && session.responses.empty) session.ports.leases?.inspectNow();
  }

  /**
   * Fails the waiting message or, if that is a BEGIN, the statement after it. Returns false for a
   * Sync, which keeps waiting.
   */
  reject(type: number, error: Uint8Array): boolean {
    if (type === FRONTEND.Sync) return false;
    if (this.#session.deferRejection(error)) return true;
    this.#session.onStalledRejected();
    this.#session.dropStalled();
    if (type === FRONTEND.Query || type === FRONTEND.FunctionCall) this.#queries.reject(error);
    else this.#extended.internalRequests.reject(error);
    return true;
  }
}
