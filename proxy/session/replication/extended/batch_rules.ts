/** In native replication, which statements may be sent to a node before the one in front of them is answered. */

import type { StatementFacts } from "../../../../core/sql/analysis/facts.ts";
import { IN_TRANSACTION } from "../../protocol/due_response.ts";
import { isSavepoint, mayUseNames, mindsReads } from "../../protocol/effects.ts";
import type { StatementText } from "../../statements/statement_ahead.ts";
import type { Replica } from "../replica.ts";
import type { ReplicaGroup } from "../replica_group.ts";
import type { Pending, ReplicatedStatement } from "./segment_messages.ts";

/** Whether the statement is a BEGIN that opens a transaction. */
export const opens = ({ plainKind }: StatementFacts, group: ReplicaGroup): boolean =>
  plainKind === "begin" && !group.internal && !group.inTransaction;

/**
 * Whether the route depends on the answer with the transaction's snapshot. In snapshot isolation a single node may run
 * a read with any function, but only when the transaction is read-only.
 */
export const awaitsSnapshot = (statement: StatementText, group: ReplicaGroup): boolean =>
  group.isSnapshotMode &&
  !group.hasSnapshot &&
  kindOf(statement) === "read" &&
  statement.facts.calledFunctions.length > 0;

/** An empty name is that of RESET ALL. */
const parsingSettings: readonly string[] = ["", "client_encoding", "standard_conforming_strings"];

/** Whether this is a SET that changes neither how pgpool parses the next statement nor the modes of the transaction. */
function isQuietSetting(text: StatementText): boolean {
  const { statement } = text.facts;
  if (statement.kind !== "set" || kindOf(text) !== "set") return false;
  return !mindsReads(text.facts) && !parsingSettings.includes(statement.name);
}

/** Whether the other nodes may run the statement of the client's block while one node goes on to the next statement. */
export const leadsInBlock = (text: StatementText): boolean =>
  (isSavepoint(text.facts) && !text.facts.multiStatement) || isQuietSetting(text);

/** Whether all these statements lead. The first one may be a BEGIN, and a SET TRANSACTION may follow that. */
export function areLeading(executed: readonly StatementText[], group: ReplicaGroup): boolean {
  const [first] = executed;
  if (first === undefined || !opens(first.facts, group))
    return group.status === IN_TRANSACTION && executed.every(leadsInBlock);
  return executed.every((each, i) => i === 0 || leadsInBlock(each) || (i === 1 && setsModes(each)));
}

function setsModes(text: StatementText): boolean {
  const { statement } = text.facts;
  return statement.kind === "set" && statement.name === "transaction" && kindOf(text) === "set";
}

/** Whether `next` can be routed and sent before statements that `areLeading`, up to `last`, are answered. */
export function mayFollowLeading(
  last: StatementText,
  next: StatementText,
  group: ReplicaGroup,
): boolean {
  const kind = kindOf(next);
  if (kind === "read" || kind === "write") return !awaitsSnapshot(next, group);
  return leadsInBlock(next) || (kind === "set" && opens(last.facts, group));
}

/** Whether `next` can be routed and sent before `executed`, which goes to `replicas`, is answered. */
export function mayFollow(
  executed: StatementText,
  next: StatementText,
  replicas: readonly Replica[],
  group: ReplicaGroup,
): boolean {
  const { facts } = executed;
  // Drivers execute one write many times to write many rows.
  if (next === executed && facts.statement.kind === "write") return facts.inBlock === "undone";
  const kind = kindOf(next);
  if (isQuietSetting(executed) && (kind === "set" || kind === "write")) return true;
  // No other statement follows a write. It might wait for a lock on the main node, and the other nodes would run
  // the write only after that wait. Even the triggers of an INSERT would then see other rows and sequence values.
  // Or it might fail there, which releases the locks of the write before the other nodes have taken them.
  return replicas.length === 1 && needsNoOrder(executed, group) && needsNoOrder(next, group);
}

/** Whether the statement is a read, or a write for which only one node is left. */
export function needsNoOrder(text: StatementText, { members }: ReplicaGroup): boolean {
  const kind = kindOf(text);
  return kind === "read" || (kind === "write" && members.length === 1);
}

/**
 * Whether the main node may get the statement before it has answered the `LastCommit`. If it refuses that, the
 * session ends, and a rollback must undo the statement.
 */
export const mayFollowCommit = (facts: StatementFacts, group: ReplicaGroup): boolean =>
  facts.inBlock !== "refused" || opens(facts, group);

/** The kind of a statement for these rules. `other` is never sent together with another statement. */
export function kindOf({ facts, sql }: StatementText): "read" | "write" | "set" | "other" {
  const { statement, multiStatement, reason, isPlain, plainKind } = facts;
  if (statement.kind === "set")
    return multiStatement || reason === "snapshot_setting" ? "other" : "set";
  if (!isPlain || mayUseNames(facts, sql)) return "other";
  return plainKind === "read" || plainKind === "write" ? plainKind : "other";
}

/**
 * Whether pgpool must first ask for values, take a lock that `first` has not taken, or prepare the statement on a
 * node. That must happen after the gathered statements have run, of which `first` is the earliest.
 */
export function needsPreparation(
  pending: Pending,
  replicas: readonly Replica[],
  first: ReplicatedStatement,
): boolean {
  const statement = pending.statement ?? pending.portal?.statement;
  if (statement === undefined || pending.question !== undefined) return true;
  if (statement === first) return false;
  if (statement.added !== undefined || !statement.isOnAll(replicas)) return true;
  return !statement.locks.every(({ kind, table }) =>
    first.locks.some((taken) => taken.kind === kind && taken.table === table),
  );
}
