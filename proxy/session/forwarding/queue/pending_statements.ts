/** Maps pending responses to their statements. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isOnlyControl, isPlainEnd } from "../../../../core/sql/analysis/transaction_end.ts";
import type { NodeLink, PendingResponse } from "../../../protocol/pending_response.ts";
import { endsRequest, IDLE } from "../../../protocol/pending_response.ts";
import { Portal, Prepared } from "../../statements/statements.ts";
import type { PendingQueue } from "./pending_queue.ts";
import { subjectOf } from "./subjects.ts";

/** The analysis of the statement that the message refers to. */
export function analysisOfPending(pending: PendingResponse): StatementAnalysis | undefined {
  const { kind, visibility } = pending;
  const subject = subjectOf(pending);
  if (subject instanceof Prepared) return subject.analysis;
  if (subject instanceof Portal) return subject.statement.analysis;
  // Internal queries have a different kind of subject.
  return kind === "Query" && visibility === "all" ? (subject as StatementAnalysis) : undefined;
}

/** Like `analysisOfPending`, but only for Query and Execute. */
export const executedAnalysis = (pending: PendingResponse): StatementAnalysis | undefined =>
  pending.kind === "Query" || pending.kind === "Execute" ? analysisOfPending(pending) : undefined;

/**
 * Whether the error of this message may have followed a commit. A server that logs a duration
 * handles a cancel request at that point.
 */
export function mayHaveCommitted(pending: PendingResponse): boolean {
  const { wasCanceled, link } = pending;
  if (!wasCanceled || link.status !== IDLE || link.lost) return false;
  const count = executedAnalysis(pending)?.statementCount ?? Number.POSITIVE_INFINITY;
  return pending.kind === "Sync" || pending.completed >= count;
}

/** Enough for a RELEASE and a COMMIT in the extended protocol. */
const CONTROL_MESSAGES_MAX = 16;

/** The last pending statement before the transaction control that ends a pipeline. */
export function pendingBeforeControl(responses: PendingQueue): StatementAnalysis | undefined {
  const first = Math.max(0, responses.size - CONTROL_MESSAGES_MAX);
  for (let i = responses.size - 1; i >= first; i--) {
    const pending = responses.at(i);
    const analysis = pending && executedAnalysis(pending);
    if (analysis !== undefined && !isOnlyControl(analysis)) return analysis;
  }
  return undefined;
}

/**
 * The pending messages of a COMMIT or ROLLBACK that starts its request, up to the Query or Execute.
 * Empty if there is none. An error for an earlier message of the request would skip it.
 */
export function pendingEnd({ queue }: NodeLink): readonly PendingResponse[] {
  let messages: PendingResponse[] | undefined = [];
  for (const pending of queue) {
    if (pending.visibility !== "all") continue;
    const analysis = analysisOfPending(pending);
    if (analysis !== undefined && isPlainEnd(analysis)) messages?.push(pending);
    else messages = undefined;
    if (messages !== undefined && executedAnalysis(pending) !== undefined) return messages;
    if (endsRequest(pending)) messages = [];
  }
  return [];
}
