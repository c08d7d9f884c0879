/**
 * Predicates for how statements end a transaction, based on core/sql/analysis/transaction_end.ts.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import {
  isChained,
  isRollbackTo,
  runsInFailedTransaction,
  transactionEndOf,
} from "../../core/sql/analysis/transaction_end.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";

/** COMMIT, ROLLBACK, END and ABORT. */
export function endsTransaction({ statement }: StatementAnalysis): boolean {
  const end = transactionEndOf(statement);
  return end === "commit" || end === "rollback";
}

/** Like `endsTransaction`, excluding AND CHAIN. */
export const endsWithoutChain = (analysis: StatementAnalysis): boolean =>
  endsTransaction(analysis) && !isChained(analysis.statement);

/** Whether PostgreSQL runs the statement in a failed transaction. */
export const isAllowedWhenAborted = ({ statement }: StatementAnalysis): boolean =>
  runsInFailedTransaction(statement);

/** Whether any statement of the text ends a transaction, in one phase or in two. */
export const mayEnd = ({ statement, containsTransactionEnd }: StatementAnalysis): boolean =>
  containsTransactionEnd || transactionEndOf(statement) !== "none";

/** Outside of a block VACUUM, CALL and the like may commit by themselves, which closes all other portals. */
export const mayCommitInternally = ({ statement, blockBehavior }: StatementAnalysis): boolean =>
  blockBehavior === "refused" && statement.kind !== "transaction";

/**
 * The ROLLBACK PREPARED that undoes a successful PREPARE TRANSACTION; undefined for other
 * statements.
 */
export function undoSql({ statement, multiStatement }: StatementAnalysis): string | undefined {
  if (multiStatement || statement.kind !== "transaction") return undefined;
  const { control } = statement;
  if (control.kind !== "two_phase" || control.step !== "prepare") return undefined;
  return `ROLLBACK PREPARED ${literal(control.gid)}`;
}

/** Whether the query may commit earlier work or its own. `rollback`: it only rolls back. */
export function commitOf({
  statement,
  multiStatement,
}: StatementAnalysis): "none" | "may" | "rollback" {
  if (multiStatement || statement.kind === "unparsable") return "may";
  const end = transactionEndOf(statement);
  return end === "commit" || end === "two_phase" ? "may" : end;
}

/** How a statement ends the transaction that is open, if it does that and nothing else. */
export function standaloneEnd(analysis: StatementAnalysis): "commit" | "rollback" | undefined {
  const { statement, multiStatement } = analysis;
  if (multiStatement || isChained(statement)) return undefined;
  const end = transactionEndOf(statement);
  if (end === "two_phase") return undoSql(analysis) === undefined ? undefined : "commit";
  return end === "none" ? undefined : end;
}

/** How a statement releases locks: it must end on the main node last. */
export function endOfLocks(analysis: StatementAnalysis): "commit" | "rollback" | undefined {
  const { statement, multiStatement } = analysis;
  if (multiStatement) return undefined;
  const end = transactionEndOf(statement);
  if (end === "two_phase") return undoSql(analysis) === undefined ? "rollback" : undefined;
  if (end === "none") return isRollbackTo(statement) ? "rollback" : undefined;
  return end;
}
