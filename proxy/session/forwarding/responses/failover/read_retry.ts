/**
 * Retries requests of which the client has received no response: reads that failed on a standby, and
 * statements that pgpool has evicted. The pending messages are undone as if the server had skipped
 * them, and are read again from `RetryBuffer`. A transaction block is replayed.
 */

import type { NodeLink, PendingResponse } from "../../../../protocol/pending_response.ts";
import { endsRequest } from "../../../../protocol/pending_response.ts";
import { fieldOf } from "../../../../protocol/server_frames.ts";
import type { TransactionBlock } from "../../../../transaction/transaction_block.ts";
import { Closing } from "../../../statements/client_names.ts";
import { Portal, Prepared } from "../../../statements/statements.ts";
import { sendClose, sendSync } from "../../queue/internal_sends.ts";
import { executedAnalysis } from "../../queue/pending_statements.ts";
import type { Segment } from "../../queue/segment.ts";
import type { SessionCore } from "../../queue/session_core.ts";
import { ClientNameParse, isQueryMarker, MOVE, REPLAY } from "../../queue/subjects.ts";
import type { TransactionManager } from "../../transactions/transaction_manager.ts";
import { maySucceedOnPrimary, requiresPrimary } from "../standby_errors.ts";

export type ReadRetryContext = Pick<
  SessionCore,
  "out" | "ports" | "router" | "stream" | "responses" | "retryBuffer" | "primaryLink"
> & {
  readonly block: TransactionBlock;
  readonly transactions: TransactionManager;
  readonly segment: Segment;
};

/** Returns whether the requests will be retried. `ResponseReader.proceed` must follow. */
export function retryAfterLoss(session: ReadRetryContext, link: NodeLink, cause: string): boolean {
  const requests = retryableRequests(session, link);
  if (requests === undefined) return false;
  session.responses.skipPending(link);
  link.markDisconnected();
  link.leaveSegment();
  session.ports.recorder.onRetry?.(link, cause);
  requeue(session, link, requests);
  // Without a primary, another standby may serve the read.
  session.router.session.isRetrying = !session.primaryLink.lost;
  return true;
}

/** Retries a read on the primary if that may not have this error. Returns whether it does. */
export function retryOnPrimary(
  session: ReadRetryContext,
  link: NodeLink,
  error: Uint8Array,
): boolean {
  const { block, ports, primaryLink, router } = session;
  // On the primary, only the read-only transaction of a lazy block can be the cause.
  const mayDiffer =
    link === primaryLink
      ? block.isLazy && fieldOf(error, "C") === "25006"
      : maySucceedOnPrimary(error);
  if (!mayDiffer) return false;
  if (requiresPrimary(error)) router.suspectExternalDdl();
  if (primaryLink.lost || !retryAfterError(session, link)) return false;
  // The message may quote parameter values.
  ports.recorder.onRetry?.(link, `SQLSTATE ${fieldOf(error, "C")}`);
  router.session.isRetrying = true;
  return true;
}

/** Keeps the connection, and discards its remaining responses, which start with or contain an error. */
export function retryAfterError(session: ReadRetryContext, link: NodeLink): boolean {
  const { responses } = session;
  const requests = undoableRequests(session, link);
  if (requests === undefined) return false;
  const pending = [...link.queue];
  responses.skipPending(link);
  // After a failed replay the server skips to a Sync, even past a Query.
  const firstSync = pending.findIndex(({ kind }) => kind === "Sync");
  const isSkipping = pending[0]?.subject === REPLAY;
  const answered = isSkipping ? pending.slice(firstSync < 0 ? pending.length : firstSync) : pending;
  // An internal Sync hides all messages up to a ReadyForQuery.
  for (const each of answered) if (endsRequest(each)) responses.expectInternal("Sync", link, MOVE);
  const closed = pending.filter((each) => evictStatement(session, link, each));
  if (link.inSegment || (isSkipping && firstSync < 0)) sendSync(session, link);
  for (const { subject } of closed) sendClose(session, link, (subject as Prepared | Closing).name);
  if (closed.length > 0) sendSync(session, link);
  requeue(session, link, requests);
  return true;
}

/** Like `retryableRequests`, for a connection that stays in use. */
export function undoableRequests(
  session: ReadRetryContext,
  link: NodeLink,
): Uint8Array | undefined {
  return [...link.queue].every(canUndo) ? retryableRequests(session, link) : undefined;
}

/** The client messages pending on this node. Empty if a waiting message awaits internal ones. */
function retryableRequests(session: ReadRetryContext, link: NodeLink): Uint8Array | undefined {
  const { block, responses, retryBuffer, segment, stream } = session;
  if (responses.isMidRequest || !responses.isOnlyPendingOn(link) || !block.mayUndoOn(link))
    return undefined;
  if (link.skipping || segment.discarding || stream.isMidMessage || stream.isReading)
    return undefined;
  if ([...link.queue].every(({ visibility }) => visibility === "nothing")) return undefined;
  return retryBuffer.last(responses.requestsOf(link));
}

/** Internal queries have their own recovery, and SQL-level statement names would be left behind. */
function canUndo(pending: PendingResponse): boolean {
  const { subject } = pending;
  if (isQueryMarker(subject)) return pending.kind === "Describe" || pending.kind === "Sync";
  if (subject instanceof ClientNameParse) return false;
  const kind = executedAnalysis(pending)?.statement.kind;
  return kind !== "prepare" && kind !== "deallocate";
}

/**
 * The server may or may not run this message, so its statement is no longer used there. Returns
 * whether the name must also be closed.
 */
function evictStatement(
  { ports }: ReadRetryContext,
  link: NodeLink,
  { kind, subject }: PendingResponse,
): boolean {
  if (subject instanceof Portal && subject.shared !== undefined)
    ports.statements?.invalidate(link, subject.shared);
  if (subject instanceof Closing && subject.statement instanceof Prepared)
    return subject.statement.evictFrom(link);
  if (kind !== "Parse" || !(subject instanceof Prepared)) return false;
  return subject.name !== "" && subject.shared === undefined;
}

function requeue(session: ReadRetryContext, link: NodeLink, requests: Uint8Array): void {
  const { retryBuffer, router, segment, stream, transactions } = session;
  segment.endedOn(link);
  transactions.undoOn(link);
  retryBuffer.invalidate();
  router.stateless.invalidate();
  if (requests.length > 0) stream.unshift(requests);
}
