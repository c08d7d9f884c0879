/** Tells whether earlier requests have left anything that could affect the next one. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/statement_analysis.ts";
import { FAILED, IDLE } from "../../../protocol/pending_response.ts";
import type { TransactionBlock } from "../../../transaction/transaction_block.ts";
import type { CopyIn } from "../queue/copy_in.ts";
import type { Segment } from "../queue/segment.ts";
import type { SessionCore } from "../queue/session_core.ts";

export type IdleSessionContext = Pick<
  SessionCore,
  "router" | "responses" | "transaction" | "names"
> & {
  readonly block: TransactionBlock;
  readonly segment: Segment;
  readonly copyIn: CopyIn;
};

/** Whether no response is pending and nothing is open that could affect a read. */
export const isIdle = (session: IdleSessionContext): boolean =>
  !session.transaction.isOpen && isQuiescent(session);

/** Like `isIdle`, but allows an open transaction that has not failed. */
export function isQuiescent(session: IdleSessionContext): boolean {
  const { block, copyIn, names, responses, router, segment, transaction } = session;
  if (!responses.empty || segment.discarding || block.isLazy) return false;
  const inTransaction = transaction.isOpen;
  if (inTransaction && (transaction.status !== "T" || transaction.failed || block.error))
    return false;
  if (router.lookups.areActive || !router.standardStrings || names.statements.hasBySql)
    return false;
  if (copyIn.mayRead || names.internal !== undefined) return false;
  for (const link of responses.links) {
    if (link === undefined) continue;
    if (link.inSegment || (link.status !== IDLE && !inTransaction)) return false;
    if (inTransaction && (link.status === FAILED || link.connection !== "open")) return false;
  }
  return true;
}

/** Whether the statement is a read after which an idle session is still idle. */
export const isStatelessRead = (
  { router }: IdleSessionContext,
  analysis: StatementAnalysis,
): boolean =>
  analysis.isStatelessRead && (analysis.calledFunctions.length === 0 || !router.tracksCalls);
