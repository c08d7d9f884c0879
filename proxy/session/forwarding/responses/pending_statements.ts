/** Maps pending responses to their statements. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isOnlyControl, isPlainEnd } from "../../../../core/sql/analysis/transaction_end.ts";
import type { NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import { endsRequest } from "../../protocol/pending_response.ts";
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

/** Whether a pending request starts with COMMIT or ROLLBACK. An error for an earlier message would skip it. */
export function isEndPending({ queue }: NodeLink): boolean {
  let isFirst = true;
  for (const pending of queue) {
    if (pending.visibility !== "all") continue;
    const analysis = analysisOfPending(pending);
    const isEnd = analysis !== undefined && isPlainEnd(analysis);
    if (isFirst && isEnd && executedAnalysis(pending) !== undefined) return true;
    isFirst = endsRequest(pending) || (isFirst && (isEnd || pending.kind === "Describe"));
  }
  return false;
}
