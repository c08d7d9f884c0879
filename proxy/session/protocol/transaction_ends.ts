/**
 * Predicates for how statements end a transaction, based on core/sql/analysis/transaction_end.ts.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import {
  endOf,
  endsFailure,
  isChained,
  undoesPart,
} from "../../../core/sql/analysis/transaction_end.ts";
import { literal } from "../../../core/sql/syntax/quoting.ts";
import type { DueResponse } from "./due_response.ts";

/** COMMIT, ROLLBACK, END and ABORT. */
export function endsTransaction({ statement }: StatementFacts): boolean {
  const end = endOf(statement);
  return end === "commit" || end === "rollback";
}

/** Like `endsTransaction`, excluding AND CHAIN. */
export const endsPlainly = (facts: StatementFacts): boolean =>
  endsTransaction(facts) && !isChained(facts.statement);

/** Whether PostgreSQL runs the statement in a failed transaction. */
export const mayFollowFailure = ({ statement }: StatementFacts): boolean => endsFailure(statement);

/** Whether any statement of the text ends a transaction, in one phase or in two. */
export const mayEnd = ({ statement, endsWithin }: StatementFacts): boolean =>
  endsWithin || endOf(statement) !== "none";

/** Outside of a block VACUUM, CALL and the like may commit by themselves, which closes all other portals. */
export const mayCommitByItself = ({ statement, inBlock }: StatementFacts): boolean =>
  inBlock === "refused" && statement.kind !== "transaction";

/**
 * PREPARE TRANSACTION, COMMIT PREPARED and ROLLBACK PREPARED, which only the primary or main node executes.
 */
export const isTwoPhase = ({ statement }: StatementFacts): boolean =>
  endOf(statement) === "two_phase";

/**
 * The ROLLBACK PREPARED that undoes a successful PREPARE TRANSACTION; undefined for other
 * statements.
 */
export function undoingSql({ statement, multiStatement }: StatementFacts): string | undefined {
  if (multiStatement || statement.kind !== "transaction") return undefined;
  const { control } = statement;
  if (control.kind !== "two_phase" || control.step !== "prepare") return undefined;
  return `ROLLBACK PREPARED ${literal(control.gid)}`;
}

/** Whether the completed query rolled back its transaction's earlier work. */
export function hasUndone(
  { endsWithin, endsAfter, undoesFirst }: StatementFacts,
  { failed, completed }: Pick<DueResponse, "failed" | "completed">,
): boolean {
  return endsWithin && completed > endsAfter ? undoesFirst : failed;
}

/** Whether the query may commit earlier work or its own. `rollback`: it only rolls back. */
export function commitOf({
  statement,
  multiStatement,
}: StatementFacts): "none" | "may" | "rollback" {
  if (multiStatement || statement.kind === "unparsable") return "may";
  const end = endOf(statement);
  return end === "commit" || end === "two_phase" ? "may" : end;
}

/** How a statement ends the transaction that is open, if it does that and nothing else. */
export function endAlone(facts: StatementFacts): "commit" | "rollback" | undefined {
  const { statement, multiStatement } = facts;
  if (multiStatement || isChained(statement)) return undefined;
  const end = endOf(statement);
  if (end === "two_phase") return undoingSql(facts) === undefined ? undefined : "commit";
  return end === "none" ? undefined : end;
}

/** How a statement releases locks: it must end on the main node last. */
export function endOfLocks(facts: StatementFacts): "commit" | "rollback" | undefined {
  const { statement, multiStatement } = facts;
  if (multiStatement) return undefined;
  const end = endOf(statement);
  if (end === "two_phase") return undoingSql(facts) === undefined ? "rollback" : undefined;
  if (end === "none") return undoesPart(statement) ? "rollback" : undefined;
  return end;
}
