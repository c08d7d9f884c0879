/**
 * Decides whether a query can be wrapped in an internal transaction block, so that it can be rolled
 * back until all nodes have run it. PostgreSQL allows any unlisted statement in a block.
 */

import {
  anyField,
  childList,
  doBlockCode,
  flagField,
  isNode,
  type TaggedNode,
  textField,
  unwrap,
} from "../syntax/parse_tree.ts";
import type { Statement } from "../syntax/statement.ts";
import { changesOnlySession } from "./session_effects.ts";
import { isWithHold } from "./session_state_flags.ts";

/**
 * PostgreSQL refuses these in a block (PreventInTransactionBlock), or may refuse them: procedures
 * that commit, partitioned tables of REINDEX and CLUSTER. The list also has the statements that
 * begin or end a block.
 */
const preventedInBlockTags: ReadonlySet<string> = new Set([
  "TransactionStmt",
  "VacuumStmt",
  "CreatedbStmt",
  "DropdbStmt",
  "AlterDatabaseStmt",
  "CreateTableSpaceStmt",
  "DropTableSpaceStmt",
  "AlterSystemStmt",
  "ClusterStmt",
  "ReindexStmt",
  "CreateSubscriptionStmt",
  "AlterSubscriptionStmt",
  "DropSubscriptionStmt",
  "CallStmt",
]);

/**
 * Statements with nothing to undo, or with a warning outside of a block that the client must get. If the
 * text has only such statements, it is run without a block.
 */
const noBlockNeededTags: ReadonlySet<string> = new Set([
  "CheckPointStmt",
  "ClosePortalStmt",
  "ConstraintsSetStmt",
  "DeallocateStmt",
  "DeclareCursorStmt",
  "DiscardStmt",
  "FetchStmt",
  "ListenStmt",
  "LoadStmt",
  "LockStmt",
  "PrepareStmt",
  "UnlistenStmt",
  "VariableSetStmt",
  "VariableShowStmt",
]);

/**
 * `refused`: fails inside a block, or must fail outside one. `idle`: a block makes no difference.
 * `transactional`: all changes can be rolled back.
 */
export type BlockBehavior = "refused" | "idle" | "transactional";

/** These alone are an error outside of a block, which the client must get. */
const needsBlock = ({ tag, node }: TaggedNode): boolean =>
  tag === "LockStmt" || (tag === "DeclareCursorStmt" && !isWithHold(node));

export function blockBehavior(statements: readonly TaggedNode[]): BlockBehavior {
  const [first] = statements;
  const isAlone = statements.length === 1 && first !== undefined;
  if (isAlone ? isRefused(first) || needsBlock(first) : areRefused(statements)) return "refused";
  return statements.some(({ tag }) => !noBlockNeededTags.has(tag)) ? "transactional" : "idle";
}

/**
 * A multi-statement query already runs in an implicit block, where procedures cannot commit and
 * VACUUM fails. A driver's DISCARD reset has nothing to roll back, so it skips the extra round
 * trips.
 */
function areRefused(statements: readonly TaggedNode[]): boolean {
  if (statements.some(({ tag }) => tag === "TransactionStmt")) return true;
  return (
    statements.some(({ tag }) => tag === "DiscardStmt") && statements.every(changesOnlySession)
  );
}

/** Code ends its transaction only by these words, in each procedural language of PostgreSQL. */
const endingWords = /\b(?:spi_)?(?:commit|rollback|call)\b/i;

function isRefused({ tag, node }: TaggedNode): boolean {
  if (preventedInBlockTags.has(tag)) return true;
  if (tag === "DiscardStmt") return textField(node, "target") === "DISCARD_ALL";
  if (tag === "DoStmt") return doBlockCode(node).some((code) => endingWords.test(code));
  if (tag === "IndexStmt" || tag === "DropStmt") return flagField(node, "concurrent");
  if (tag !== "AlterTableStmt") return false;
  return childList(node, "cmds").some((each) => {
    const command = unwrap(each, "AlterTableCmd");
    const partition = command && unwrap(anyField(command, "def"), "PartitionCmd");
    return isNode(partition) && flagField(partition, "concurrent");
  });
}

const tagsWithoutSnapshot: readonly string[] = ["LockStmt", "ConstraintsSetStmt", "NotifyStmt"];

/**
 * These take no snapshot. So SET TRANSACTION may follow them, and a transaction sees what others commit while its LOCK
 * waits.
 */
export const precedesSnapshot = (statement: Statement): boolean =>
  statement.kind === "show" ||
  statement.kind === "listen" ||
  (statement.kind === "other" && tagsWithoutSnapshot.includes(statement.tag));
