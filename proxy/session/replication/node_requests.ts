/**
 * Compares the answers of several nodes to the same messages, and decides in which order the nodes run
 * them.
 */

import { ABORTING } from "../../../core/routing/agreement.ts";
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { precedesSnapshot } from "../../../core/sql/analysis/transaction_block.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { takesSnapshot } from "../protocol/effects.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import { commitOf, endsPlainly } from "../protocol/transaction_ends.ts";
import type { Exchange } from "./exchange.ts";
import type { Replica } from "./replica.ts";
import type { Asked, NodeRequest } from "./scripts.ts";

/** Whether all nodes have succeeded with the same result. This is the usual case, and needs no text. */
export function isSame(asked: readonly Asked[]): boolean {
  const main = asked[0]?.exchange;
  return asked.every(({ exchange: { failure, kind, rowCounts } }) => {
    if (main === undefined || failure !== undefined || kind !== main.kind) return false;
    const { rowCounts: counts } = main;
    return rowCounts.length === counts.length && rowCounts.every((count, i) => count === counts[i]);
  });
}

const sqlstateOf = (error: Uint8Array): string => fieldOf(error, "C") ?? "";

export const isAborted = ({ failure: error }: Exchange): boolean =>
  error !== undefined && ABORTING.has(sqlstateOf(error));

/** The same, or lock_timeout has ended the statement, which may wait for a read that only this node has run. */
export const isGivenUp = (exchange: Exchange): boolean =>
  isAborted(exchange) ||
  (exchange.failure !== undefined && sqlstateOf(exchange.failure) === "55P03");

/** The nodes by the number of statements that they have completed. Among equals the main node stays in front. */
export const furthestFirst = (asked: readonly Asked[]): readonly Replica[] =>
  asked
    .toSorted((a, b) => b.exchange.rowCounts.length - a.exchange.rowCounts.length)
    .map(({ replica }) => replica);

/**
 * Whether all nodes may run the messages at once, as they take no locks for which other sessions could
 * wait.
 */
export function mayRunAtOnce({ facts, executes, looks, prelude }: NodeRequest): boolean {
  const { statement, multiStatement } = facts;
  if (!executes || prelude !== undefined) return false;
  // Drivers reset their connections by such a string, or by DISCARD ALL.
  if (multiStatement) return facts.onlySettings && !facts.endsWithin && facts.inBlock !== "undone";
  // The Parse of a write behind the SET locks its table.
  if (statement.kind === "set" || discardsAll(statement)) return !looks;
  if (statement.kind !== "transaction") return false;
  const { kind } = statement.control;
  return kind === "begin" || kind === "savepoint" || kind === "release";
}

/** Whether pgpool commits its own transaction before it lets the nodes execute this text. */
export function commitsOwn(facts: StatementFacts): boolean {
  const { statement, multiStatement, inBlock } = facts;
  if (inBlock !== "refused" || statement.kind === "unparsable") return false;
  if (multiStatement) return true;
  return endsPlainly(facts) && commitOf(facts) === "may";
}

/** Whether the statement reads data, so that the transaction needs its snapshot first. */
export const looksAtData = (facts: StatementFacts): boolean =>
  facts.multiStatement || (takesSnapshot(facts, "Execute") && !precedesSnapshot(facts.statement));
