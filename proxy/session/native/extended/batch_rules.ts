/** Rules for which statements can be pipelined in native replication. */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import { isSavepoint, maySetTransactionMode, mayUseNames } from "../../../protocol/effects.ts";
import { IN_TRANSACTION } from "../../../protocol/pending_response.ts";
import type { StatementText } from "../../../protocol/statement_text.ts";
import type { Replica } from "../replica.ts";
import type { ReplicaGroup } from "../replica_group.ts";
import type { BatchMessage, ReplicatedStatement } from "./segment_messages.ts";

/** Whether the statement is a BEGIN that opens a transaction. */
export const opensTransaction = (
  { fastPathKind }: StatementAnalysis,
  group: ReplicaGroup,
): boolean => fastPathKind === "begin" && !group.internal && !group.inTransaction;

/**
 * Whether the route depends on the snapshot query's result. In snapshot isolation a read may call
 * any function on a single node, but only in a read-only transaction.
 */
export const awaitsSnapshot = (statement: StatementText, group: ReplicaGroup): boolean =>
  group.isSnapshotMode &&
  !group.hasSnapshot &&
  kindOf(statement) === "read" &&
  statement.analysis.calledFunctions.length > 0;

/** The empty name stands for RESET ALL. */
const parsingSettings: readonly string[] = ["", "client_encoding", "standard_conforming_strings"];

/** Whether this is a SET that changes neither how pgpool parses the next statement nor the modes of the transaction. */
function isSimpleSet(text: StatementText): boolean {
  const { statement } = text.analysis;
  if (statement.kind !== "set" || kindOf(text) !== "set") return false;
  return !maySetTransactionMode(text.analysis) && !parsingSettings.includes(statement.name);
}

/**
 * Whether, inside the client's block, one node may proceed to the next statement while the others
 * run this one.
 */
export const leadsInBlock = (text: StatementText): boolean =>
  (isSavepoint(text.analysis) && !text.analysis.multiStatement) || isSimpleSet(text);

/**
 * Whether all of these can lead a batch. The first may be BEGIN, optionally followed by SET
 * TRANSACTION.
 */
export function areLeading(executed: readonly StatementText[], group: ReplicaGroup): boolean {
  const [first] = executed;
  if (first === undefined || !opensTransaction(first.analysis, group))
    return group.status === IN_TRANSACTION && executed.every(leadsInBlock);
  return executed.every((each, i) => i === 0 || leadsInBlock(each) || (i === 1 && setsModes(each)));
}

function setsModes(text: StatementText): boolean {
  const { statement } = text.analysis;
  return statement.kind === "set" && statement.name === "transaction" && kindOf(text) === "set";
}

/**
 * Whether `next` can be routed and sent while the leading statements, through `last`, are pending.
 */
export function mayFollowLeading(
  last: StatementText,
  next: StatementText,
  group: ReplicaGroup,
): boolean {
  const kind = kindOf(next);
  if (kind === "read" || kind === "write") return !awaitsSnapshot(next, group);
  return leadsInBlock(next) || (kind === "set" && opensTransaction(last.analysis, group));
}

/** Whether `next` can be routed and sent while `executed` is pending on `replicas`. */
export function mayFollow(
  executed: StatementText,
  next: StatementText,
  replicas: readonly Replica[],
  group: ReplicaGroup,
): boolean {
  const { analysis } = executed;
  // Drivers execute one write many times to write many rows.
  if (next === executed && analysis.statement.kind === "write")
    return analysis.blockBehavior === "transactional";
  const kind = kindOf(next);
  if (isSimpleSet(executed) && (kind === "set" || kind === "write")) return true;
  // Nothing else is pipelined after a write. It might block on a lock on the main node and delay
  // the write on the others, where even INSERT triggers would then see different rows and sequence
  // values. Or it might fail, releasing the write's locks before the other nodes acquire them.
  return (
    replicas.length === 1 && isOrderIndependent(executed, group) && isOrderIndependent(next, group)
  );
}

/** Whether the statement is a read, or a write for which only one node is left. */
export function isOrderIndependent(text: StatementText, { members }: ReplicaGroup): boolean {
  const kind = kindOf(text);
  return kind === "read" || (kind === "write" && members.length === 1);
}

/**
 * Whether the statement can be sent while the `LastCommit` is pending. If that commit fails the
 * session is terminated, so the statement must be one that a rollback undoes.
 */
export const mayFollowCommit = (analysis: StatementAnalysis, group: ReplicaGroup): boolean =>
  analysis.blockBehavior !== "refused" || opensTransaction(analysis, group);

/** The kind of a statement for these rules. `other` is never sent together with another statement. */
export function kindOf({ analysis, sql }: StatementText): "read" | "write" | "set" | "other" {
  const { statement, multiStatement, reason, isStateless, fastPathKind } = analysis;
  if (statement.kind === "set")
    return multiStatement || reason === "snapshot_setting" ? "other" : "set";
  if (!isStateless || mayUseNames(analysis, sql)) return "other";
  return fastPathKind === "read" || fastPathKind === "write" ? fastPathKind : "other";
}

/**
 * Whether pgpool must first query values, acquire a lock that `first` lacks, or prepare the
 * statement on a node. That must happen after the batched statements, starting with `first`, have
 * run.
 */
export function needsPreparation(
  pending: BatchMessage,
  replicas: readonly Replica[],
  first: ReplicatedStatement,
): boolean {
  const statement = pending.statement ?? pending.portal?.statement;
  if (statement === undefined || pending.lookup !== undefined) return true;
  if (statement === first) return false;
  if (statement.added !== undefined || !statement.isOnAll(replicas)) return true;
  return !statement.locks.every(({ kind, table }) =>
    first.locks.some((taken) => taken.kind === kind && taken.table === table),
  );
}

/*
 * Required waits, and what could happen without each:
 * - Between different writes: the second waits for a lock on the main node while another client
 *   commits. The first then reads other rows or sequence values on the other nodes.
 * - A write, then a read on the main node: the read fails and releases the write's locks before the
 *   other nodes have run it.
 * - A write or commit, then a read on another node: the read takes locks out of order and deadlocks
 *   across nodes.
 * - A commit, then a statement that cannot be rolled back: it runs although the commit failed.
 * - After AND CHAIN, ROLLBACK TO, or a transaction end that the main node runs first: it is
 *   cancelled, and the next statement gets 25P02 before pgpool can repeat the rollback.
 * - After DISCARD ALL: a cancel request for the next statement hits it, and that statement runs
 *   with the old role and settings.
 * - After a possible change of client_encoding or standard_conforming_strings: pgpool misreads the
 *   next INSERT and misses a default that needs rewriting.
 *
 * In snapshot isolation also:
 * - Between autocommit reads, and between a read and COMMIT: the turn lasts while the read waits
 *   for a lock whose holder needs a turn.
 * - Before a first read that calls functions: only the snapshot query shows whether the transaction
 *   is read-only, so that one node may run it.
 * - Between a commit and the next transaction: its snapshots are taken in the shared commit turn,
 *   and differ between nodes.
 *
 * These waits only keep the code simple: after a SET that is a request of its own, between a SET
 * and a read outside a block, between a read and a write on the same node, and, with two nodes,
 * between a write and a read on the other one.
 */
