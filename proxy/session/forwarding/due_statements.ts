/** Maps pending responses to their statements. */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { DueResponse, NodeLink } from "../protocol/due_response.ts";
import { endsPlainly } from "../protocol/transaction_ends.ts";
import { Portal, Prepared } from "../statements/statements.ts";
import type { DueOrder } from "./due_order.ts";

/** The analysis of the statement that the message refers to. */
export function factsOf({ kind, subject, shows }: DueResponse): StatementFacts | undefined {
  if (subject instanceof Prepared) return subject.facts;
  if (subject instanceof Portal) return subject.statement.facts;
  // Internal queries have a different kind of subject.
  return kind === "Query" && shows === "all" ? (subject as StatementFacts) : undefined;
}

/** Like `analysisOfPending`, but only for Query and Execute. */
export const factsRunBy = (due: DueResponse): StatementFacts | undefined =>
  due.kind === "Query" || due.kind === "Execute" ? factsOf(due) : undefined;

/**
 * Whether a COMMIT or ROLLBACK is pending on the node, so that another message would arrive after
 * the transaction.
 */
export function isEndDue(replies: DueOrder, link: NodeLink): boolean {
  for (let i = 0; i < replies.size; i++) {
    const due = replies.at(i);
    const facts = due && factsRunBy(due);
    if (facts !== undefined && endsPlainly(facts) && due?.links.includes(link)) return true;
  }
  return false;
}
