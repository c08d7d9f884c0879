/** Applies a server's errors to the session, and decides what the client sees of them. */

import { syncMessage } from "../../../protocol/internal_messages.ts";
import { withPosition } from "../../../protocol/messages.ts";
import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import { endsRequest, FORCED_ABORT } from "../../../protocol/pending_response.ts";
import {
  fieldOf,
  isBeforePortal,
  isCancellation,
  isFatal,
} from "../../../protocol/server_frames.ts";
import { withClientName } from "../../statements/shared_statements.ts";
import { Portal } from "../../statements/statements.ts";
import type { InternalQueries } from "../connections/internal_queries.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";
import type { Subject } from "../queue/subjects.ts";
import { AWAITED, BEFORE_QUERY, isQueryMarker, REPLAY, subjectOf } from "../queue/subjects.ts";
import type { Rejections } from "../transactions/rejections.ts";
import type { TransactionManager } from "../transactions/transaction_manager.ts";

type ResponseErrorsContext = Pick<
  SessionCore,
  "ports" | "router" | "responses" | "out" | "stream" | "transaction"
> & {
  readonly transactions: TransactionManager;
  readonly rejections: Rejections;
  readonly internalQueries: InternalQueries;
  readonly segment: Segment;
  readonly copyIn: CopyIn;
};

/**
 * `filtered`: pgpool recovers, and `NodeLink.filter` consumes this and later responses. `shown`: the
 * error is now visible to the client.
 */
export type InternalErrorEffect = "none" | "filtered" | "shown";

export class ResponseErrors {
  readonly #session: ResponseErrorsContext;

  constructor(session: ResponseErrorsContext) {
    this.#session = session;
  }

  /** An internal message has failed. */
  onInternalError(
    link: NodeLink,
    pending: PendingResponse,
    frame: Uint8Array,
  ): InternalErrorEffect {
    const { internalQueries, transactions } = this.#session;
    const { subject, visibility } = pending;
    if (visibility === "errors")
      return isQueryMarker(subject) && internalQueries.recover(link, frame) ? "filtered" : "none";
    if (subject === REPLAY) transactions.onReplayFailed(link, frame.slice());
    else if (this.#forwardsCancel(pending, link, frame)) return "shown";
    return "none";
  }

  /** Handles an ErrorResponse. Returns whether to forward it unchanged. */
  failed(pending: PendingResponse, link: NodeLink, frame: Uint8Array): boolean {
    const session = this.#session;
    if (pending.visibility === "nothing") return true;
    if (session.copyIn.consumedProbe(pending, frame)) session.stream.dropWaiting();
    session.ports.recorder.onError(link, frame, pending.kind === "Query");
    if (pending.kind === "Bind" && pending.subject instanceof Portal && isBeforePortal(frame))
      pending.subject.onBindRefused();
    if (pending.subject === REPLAY) this.#onReplayFailed(link);
    session.router.onError(session.transaction.isOpen);
    session.transactions.onError(link);
    // In an aborted transaction PostgreSQL sends nothing before the error.
    if (pending.beforeError !== undefined && fieldOf(frame, "C") !== "25P02")
      session.responses.sendAsync(pending.beforeError);
    const replacement = replacementError(pending, frame);
    if (replacement !== undefined) session.responses.sendAsync(replacement);
    if (pending.kind === "Sync" && pending.visibility === "errors") {
      pending.visibility = "all";
      session.rejections.onWaitingFailed();
      session.stream.dropWaiting(); // this is the waiting Query's response
    }
    if (!endsRequest(pending)) this.#onSegmentFailed(subjectOf(pending), link);
    return replacement === undefined;
  }

  /** The server skips the client's request. A Query then needs a Sync to end it. */
  #onReplayFailed(link: NodeLink): void {
    const { out, responses, transactions } = this.#session;
    transactions.onReplayFailed(link, undefined);
    if (link.inSegment || [...link.queue].some(({ kind }) => kind === "Sync")) return;
    responses.expect("Sync", link, undefined);
    out.send(link, syncMessage);
  }

  /**
   * A cancel request or statement_timeout can hit an internal message in the client's segment. The
   * server then skips the client's later messages, so the error must be forwarded. Returns whether
   * it is.
   */
  #forwardsCancel(pending: PendingResponse, link: NodeLink, frame: Uint8Array): boolean {
    if (pending.failed || endsRequest(pending) || pending.subject === FORCED_ABORT) return false;
    if (!isCancellation(frame) || !this.#isInClientSegment(link)) return false;
    pending.visibility = "errors";
    return true;
  }

  /** Whether the next Sync of this node is the client's, and no error has ended that segment for the client. */
  #isInClientSegment({ queue, inSegment }: NodeLink): boolean {
    for (const pending of queue) {
      if (pending.outcome === "skipped") return false;
      if (pending.kind === "Sync") return pending.visibility === "all";
    }
    return inSegment && !this.#session.segment.discarding;
  }

  /** The segment has failed. The server ignores messages until the Sync, and so does pgpool. */
  #onSegmentFailed(subject: Subject, link: NodeLink): void {
    const { ports, segment } = this.#session;
    if (isQueryMarker(subject)) this.#session.internalQueries.failed(link, subject);
    if (subject instanceof Portal && subject.shared !== undefined)
      ports.statements?.invalidate(link, subject.shared);
    let isForQuery =
      subject === BEFORE_QUERY || (isQueryMarker(subject) && subject.protocol === "simple");
    for (const later of link.queue) {
      isForQuery ||= later.subject === BEFORE_QUERY;
      if (later.kind !== "Sync" || later.isRead === "no") continue;
      if (later.subject === AWAITED) {
        later.visibility = "all";
        this.#session.rejections.onWaitingFailed();
        this.#session.stream.dropWaiting();
      } else if (isQueryMarker(later.subject)) later.subject.failed();
      // Only this node was sent the Sync, as COPY might have read it.
      if (later.isRead === "maybe") segment.fail(link);
      return;
    }
    if (!link.inSegment) return;
    if (isForQuery || isQueryMarker(subject)) this.#session.rejections.onWaitingFailed();
    if (isForQuery) {
      segment.failQuery(link);
      this.#session.stream.dropWaiting();
      return;
    }
    // The segment is one implicit transaction, so its work on the primary is undone.
    segment.discardUntilSync();
    segment.fail(link);
  }
}

/**
 * Returns the error that PostgreSQL would raise first, or this error with the client's
 * statement name.
 */
function replacementError(pending: PendingResponse, error: Uint8Array): Uint8Array | undefined {
  const { errorOverride } = pending;
  const subject = subjectOf(pending);
  // A position would refer to another statement.
  if (subject === REPLAY) return isFatal(error) ? undefined : withPosition(error, () => undefined);
  if (errorOverride !== undefined && fieldOf(error, "V") === "ERROR") return errorOverride;
  if (!(subject instanceof Portal)) return undefined;
  const { statement, shared } = subject;
  return shared && withClientName(statement.name, shared, error);
}
