/** Maps pending responses to their statements. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isOnlyControl } from "../../../../core/sql/analysis/transaction_end.ts";
import type { NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import { endsWithoutChain, mayEnd } from "../../protocol/transaction_ends.ts";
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

/** Whether a statement that may end the transaction is pending before `later`. */
export function followsPendingEnd(responses: PendingQueue, later: PendingResponse): boolean {
  for (let i = 0, each = responses.at(0); each && each !== later; each = responses.at(++i)) {
    const analysis = executedAnalysis(each);
    if (analysis !== undefined && mayEnd(analysis)) return true;
  }
  return false;
}

/**
 * Whether a COMMIT or ROLLBACK is pending on the node, so that another message would arrive after
 * the transaction.
 */
export function isEndPending(responses: PendingQueue, link: NodeLink): boolean {
  for (let i = 0; i < responses.size; i++) {
    const pending = responses.at(i);
    const analysis = pending && executedAnalysis(pending);
    if (analysis !== undefined && endsWithoutChain(analysis) && pending?.links.includes(link))
      return true;
  }
  return false;
}
