/** Tells to which statements the expected answers belong. */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import type { DueResponse, NodeLink } from "../protocol/due_response.ts";
import { endsPlainly } from "../protocol/transaction_ends.ts";
import { Portal, Prepared } from "../statements/statements.ts";
import type { DueOrder } from "./due_order.ts";

/** The facts about the statement that the message concerns. */
export function factsOf({ kind, subject, shows }: DueResponse): StatementFacts | undefined {
  if (subject instanceof Prepared) return subject.facts;
  if (subject instanceof Portal) return subject.statement.facts;
  // The subject of a query of pgpool's own is something else.
  return kind === "Query" && shows === "all" ? (subject as StatementFacts) : undefined;
}

/** The same for a message that runs its statement. Undefined for any other one. */
export const factsRunBy = (due: DueResponse): StatementFacts | undefined =>
  due.kind === "Query" || due.kind === "Execute" ? factsOf(due) : undefined;

/** Whether the node was sent a later COMMIT or ROLLBACK. Then a further message would reach it behind its transaction. */
export function isEndDue(replies: DueOrder, link: NodeLink): boolean {
  for (let i = 0; i < replies.size; i++) {
    const due = replies.at(i);
    const facts = due && factsRunBy(due);
    if (facts !== undefined && endsPlainly(facts) && due?.links.includes(link)) return true;
  }
  return false;
}
