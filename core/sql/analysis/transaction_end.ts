/** Defines which statements end a transaction, for all other modules. */
import type { Statement } from "../syntax/statement.ts";

/** `two_phase`: PREPARE TRANSACTION, COMMIT PREPARED and ROLLBACK PREPARED. */
type TransactionEnd = "none" | "commit" | "rollback" | "two_phase";

/**
 * How a statement ends the transaction when it is the only one in its text. With AND CHAIN a COMMIT
 * or ROLLBACK also begins the next one: see `isChained`.
 */
export function transactionEndOf(statement: Statement): TransactionEnd {
  if (statement.kind !== "transaction") return "none";
  const { kind } = statement.control;
  switch (kind) {
    case "commit":
    case "rollback":
    case "two_phase":
      return kind;
    case "begin":
    case "savepoint":
    case "release":
    case "rollback_to":
      return "none";
  }
}

/** AND CHAIN. */
export const isChained = (statement: Statement): boolean =>
  statement.kind === "transaction" && "chain" in statement.control && statement.control.chain;

export const isRollbackTo = (statement: Statement): boolean =>
  statement.kind === "transaction" && statement.control.kind === "rollback_to";

/** BEGIN, START TRANSACTION. */
export const isBegin = (statement: Statement): boolean =>
  statement.kind === "transaction" && statement.control.kind === "begin";

/** The whole text is one transaction control statement. */
export const isOnlyControl = (text: {
  readonly statement: Statement;
  readonly multiStatement: boolean;
}): boolean => text.statement.kind === "transaction" && !text.multiStatement;

export function runsInFailedTransaction(statement: Statement): boolean {
  const end = transactionEndOf(statement);
  return end === "commit" || end === "rollback" || isRollbackTo(statement);
}

/** COMMIT or ROLLBACK, alone and without AND CHAIN. */
export function isPlainEnd({
  statement,
  multiStatement,
}: {
  readonly statement: Statement;
  readonly multiStatement: boolean;
}): boolean {
  const end = multiStatement || isChained(statement) ? "none" : transactionEndOf(statement);
  return end === "commit" || end === "rollback";
}
