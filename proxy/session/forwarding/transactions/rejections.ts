/**
 * Fails a client message with an error of pgpool, as a server would: after a cancel request, when no
 * connection can be acquired, or by a statement policy. Nothing here acquires a connection.
 */

import { FRONTEND } from "../../../../core/wire/codes.ts";
import { HEADER_SIZE } from "../../../../core/wire/frame.ts";
import { cancelled } from "../../../protocol/messages.ts";
import { FAILED } from "../../../protocol/pending_response.ts";
import { isSimpleRequest } from "../../../protocol/request_boundaries.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import { isDeclarable } from "../../../transaction/transaction_block.ts";
import { endOfMessage, notBegin, peekStatement } from "../../statements/peek_statement.ts";
import type { InternalWait } from "../queue/internal_wait.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import { boundaryIn, skippedBoundaryIn } from "./skipped_boundaries.ts";
import type { TransactionManager } from "./transaction_manager.ts";

type RejectionsContext = Pick<
  SessionCore,
  | "ports"
  | "router"
  | "stream"
  | "responses"
  | "retryBuffer"
  | "transaction"
  | "names"
  | "primaryLink"
  | "waitDrained"
  | "resume"
  | "ended"
> & {
  readonly block: TransactionBlock;
  readonly transactions: TransactionManager;
  readonly internalWait: InternalWait;
  readonly segment: Segment;
};

export class Rejections {
  readonly #session: RejectionsContext;
  #cancelsInFlight = 0;
  /** Whether a request that began outside a block was rejected, and its Sync has not arrived. */
  #isSkipping = false;
  /** The error for the statement after the waiting BEGIN. Drivers send no ROLLBACK after a failed BEGIN. */
  deferredError: Uint8Array | undefined;

  constructor(session: RejectionsContext) {
    this.#session = session;
  }

  /** Rejects the Query, Parse or Bind in `message`. Returns false if it must wait. */
  statement(message: Uint8Array, error: Uint8Array): boolean {
    const { names, responses, retryBuffer, segment, transaction } = this.#session;
    // An earlier message may still fail, and this one is then skipped.
    if (!responses.empty) return this.#session.waitDrained();
    const [type] = message;
    // A retry of the segment on another node would run this statement too.
    if (type !== FRONTEND.Query || segment.isOpen) retryBuffer.invalidate();
    // A later Bind must not find the previous unnamed statement.
    if (type === FRONTEND.Query || (type === FRONTEND.Parse && message[HEADER_SIZE] === 0))
      names.statements.delete("");
    if (type !== FRONTEND.Query) return this.failSegment(error);
    // After a COMMIT without Sync, only the server knows the status for ReadyForQuery.
    if (segment.isOpen && transaction.isOpen && transaction.status === "I") {
      responses.toClient(error);
      segment.failQuery();
    } else this.query(error);
    return true;
  }

  /** Rejects a message of the extended protocol. Returns false if it must wait. */
  message(error: Uint8Array): boolean {
    return this.#session.responses.empty ? this.failSegment(error) : this.#session.waitDrained();
  }

  /** Like `message`, while the client awaits no response. */
  failSegment(error: Uint8Array): true {
    const { responses, segment, transaction, transactions } = this.#session;
    responses.toClient(error);
    segment.discardUntilSync();
    segment.fail();
    if (transaction.isOpen) transactions.abort();
    return true;
  }

  /** Fails a Query or FunctionCall. Requires that no response is pending. */
  query(error: Uint8Array): void {
    const { block, primaryLink, responses, segment, transaction, transactions } = this.#session;
    responses.toClient(error);
    // No ReadyForQuery has shown a transaction that has begun in the segment.
    const isBegun = primaryLink.inSegment && !transaction.isOpen && transaction.status !== "I";
    if (segment.isOpen) segment.abort(); // the Query would have ended the segment
    if (transaction.isOpen && !block.link?.lost) transactions.abort();
    if (isBegun && !primaryLink.lost) primaryLink.assumeStatus(FAILED);
    responses.sendReady();
  }

  // ---------------------------------------------------------------- the waiting message

  /**
   * Fails the waiting message or, if that is a BEGIN, the statement after it. Returns false for a
   * Sync, which keeps waiting.
   */
  waiting(type: number, error: Uint8Array): boolean {
    const session = this.#session;
    const { waiting } = session.stream;
    if (type === FRONTEND.Sync) return false;
    if (waiting !== undefined && this.#tryDefer(waiting, error)) return true;
    this.onWaitingFailed();
    session.stream.dropWaiting();
    if (isSimpleRequest(type)) this.query(error);
    else this.failSegment(error);
    return true;
  }

  /** Saves the error if the waiting message is a BEGIN, which must then be retried. */
  #tryDefer(message: Uint8Array, error: Uint8Array): boolean {
    const { ports, router, segment, transaction } = this.#session;
    if (this.deferredError !== undefined || transaction.hasBegun || transaction.isOpen)
      return false;
    // Work in an open segment needs its Sync, and statement pooling allows no block.
    if (segment.isOpen || ports.leases?.rejectsBlocks) return false;
    const isWhole = endOfMessage(message, 0) <= message.length;
    const statement = isWhole ? peekStatement(router, message, 0, notBegin) : undefined;
    if (statement === undefined || !isDeclarable(statement)) return false;
    this.deferredError = error;
    return true;
  }

  waitingAndResume(error: Uint8Array): void {
    const session = this.#session;
    const type = session.stream.waitingType;
    if (session.ended || type === undefined || !session.responses.empty) return;
    this.waiting(type, error);
    this.#resume();
  }

  #resume(): void {
    const session = this.#session;
    session.resume();
    if (!session.ended && session.responses.empty) session.ports.leases?.inspectNow();
  }

  /**
   * Call before dropping the waiting message. A client that ignores the error of a request with a
   * BEGIN, or has pipelined more, must not continue in autocommit.
   */
  onWaitingFailed(): void {
    const { router, stream, transaction, transactions } = this.#session;
    const { waiting } = stream;
    if (waiting === undefined || transaction.isOpen || transaction.hasBegun) return;
    this.#isSkipping = !isSimpleRequest(waiting[0]);
    if (boundaryIn(waiting, router) === "begin") transactions.declareFailed();
  }

  /** Returns whether the message belongs to such a request. One that also ends its block leaves none open. */
  onSkipped(message: Uint8Array): boolean {
    if (!this.#isSkipping) return false;
    const { block, router, transactions } = this.#session;
    const boundary = skippedBoundaryIn(message, router);
    if (boundary === "begin") transactions.declareFailed();
    else if (boundary === "end" && block.isOffline) {
      transactions.end();
      router.onReady("I");
      router.onTransactionOver();
    }
    return true;
  }

  onSync(): void {
    this.#isSkipping = false;
    this.deferredError = undefined; // a BEGIN that was only prepared leaves no block
  }

  // ---------------------------------------------------------------- cancel requests

  /** Whether a cancel request for an internal query is in flight. It could hit the next statement. */
  get isBeingCancelled(): boolean {
    return this.#cancelsInFlight > 0;
  }

  /** The waiting message fails even if the internal query completes before the cancel request arrives. */
  onCancel(sending: Promise<unknown> | undefined): void {
    const { internalWait, responses, router } = this.#session;
    const awaitsRetry = router.session.isRetrying && responses.at(0)?.visibility === "nothing";
    if (!internalWait.cancel(awaitsRetry)) return;
    this.#cancelsInFlight++;
    void Promise.resolve(sending).then(() => this.#session.ports.soon(() => this.#delivered()));
  }

  #delivered(): void {
    this.#cancelsInFlight--;
    if (this.#session.ended || !this.#session.responses.empty) return;
    this.rejectIfCancelled();
    this.#resume();
  }

  /** Call when no responses are pending. A cancel request may have missed an internal query. */
  rejectIfCancelled(): void {
    const { internalWait, responses, stream, transaction } = this.#session;
    if (this.isBeingCancelled || !internalWait.end()) return;
    // After a COMMIT without Sync only the server knows the ReadyForQuery status, so the message runs.
    if (transaction.isOpen && transaction.status === "I") return;
    const { waitingType } = stream;
    if (waitingType !== undefined && responses.empty) this.waiting(waitingType, cancelled);
  }
}
