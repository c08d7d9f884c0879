/**
 * Retries reads that failed on a standby, if the client has received no part of the response. The
 * pending messages are undone as if the server had skipped them, and are read again from
 * `RetryBuffer`. Routing then selects the primary.
 */
import {
  endsRequest,
  IDLE,
  type NodeLink,
  type PendingResponse,
} from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import { Closing } from "../../statements/client_names.ts";
import { Portal, Prepared } from "../../statements/statements.ts";
import type { SessionContext } from "../context.ts";
import { sendClose, sendSync } from "../internal_queries/internal_sends.ts";
import { executedAnalysis } from "../responses/pending_statements.ts";
import { ClientNameParse, isQueryMarker } from "../responses/subjects.ts";

/** Returns whether the requests will be retried. `Responses.proceed` must follow. */
export function retryAfterLoss(session: SessionContext, link: NodeLink, cause: string): boolean {
  const requests = retryableRequests(session, link);
  if (requests === undefined) return false;
  session.responses.skipPending(link);
  session.responses.drop(link);
  session.ports.recorder.onRetry?.(link, cause);
  replay(session, link, requests);
  return true;
}

/** Like `retryAfterLoss`, but keeps the connection and discards its remaining responses. */
export function retryAfterError(
  session: SessionContext,
  link: NodeLink,
  error: Uint8Array,
): boolean {
  const { ports, primaryLink, responses } = session;
  const requests = primaryLink.lost ? undefined : retryableRequests(session, link);
  if (requests === undefined) return false;
  responses.splitBatch();
  const pending = [...link.queue];
  if (!pending.every(canUndo)) return false;
  responses.skipPending(link);
  // An internal Sync hides all messages up to a ReadyForQuery.
  for (const each of pending) if (endsRequest(each)) responses.expectInternal("Sync", link);
  const closed = pending.filter((each) => evictStatement(session, link, each));
  if (link.inSegment) sendSync(session, link);
  for (const { subject } of closed) sendClose(session, link, (subject as Prepared | Closing).name);
  if (closed.length > 0) sendSync(session, link);
  // The message may quote parameter values.
  ports.recorder.onRetry?.(link, `SQLSTATE ${fieldOf(error, "C")}`);
  replay(session, link, requests);
  return true;
}

/** The client messages pending on the standby. Empty if a stalled message awaits internal ones. */
function retryableRequests(session: SessionContext, link: NodeLink): Uint8Array | undefined {
  const { responses, retryBuffer, segment, stream, transaction } = session;
  if (responses.isMidRequest || !responses.isOnlyPendingOn(link)) return undefined;
  if (transaction.isOpen || transaction.status !== "I" || link.status !== IDLE) return undefined;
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
 * The standby may or may not run this message, so its statement is no longer used there. Returns
 * whether the name must also be closed.
 */
function evictStatement(
  { ports }: SessionContext,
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

function replay(session: SessionContext, link: NodeLink, requests: Uint8Array): void {
  const { primaryLink, retryBuffer, router, segment, stream } = session;
  segment.ended(link.asList);
  retryBuffer.invalidate();
  router.stateless.invalidate();
  // Without a primary, another standby may serve the read.
  router.session.isRetrying = !primaryLink.lost;
  if (requests.length > 0) stream.unshift(requests);
}
