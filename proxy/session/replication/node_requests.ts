/** Compares the nodes' responses to a request, and decides the order in which the nodes run it. */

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

/** Fast check for the common case, without building any strings. */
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

/**
 * Like `isAborted`, plus lock_timeout: the statement may be blocked by a read that ran only on this
 * node.
 */
export const isGivenUp = (exchange: Exchange): boolean =>
  isAborted(exchange) ||
  (exchange.failure !== undefined && sqlstateOf(exchange.failure) === "55P03");

/** Sorts nodes by completed statements, descending. The main node wins ties. */
export const furthestFirst = (asked: readonly Asked[]): readonly Replica[] =>
  asked
    .toSorted((a, b) => b.exchange.rowCounts.length - a.exchange.rowCounts.length)
    .map(({ replica }) => replica);

/**
 * Whether the request takes no locks that could block other sessions, so that node order does not
 * matter.
 */
export function mayRunAtOnce({ facts, executes, looks, prelude }: NodeRequest): boolean {
  const { statement, multiStatement } = facts;
  if (!executes || prelude !== undefined) return false;
  // Drivers reset connections with such a query string, or with DISCARD ALL.
  if (multiStatement) return facts.onlySettings && !facts.endsWithin && facts.inBlock !== "undone";
  // Parsing a write after the SET locks its table.
  if (statement.kind === "set" || discardsAll(statement)) return !looks;
  if (statement.kind !== "transaction") return false;
  const { kind } = statement.control;
  return kind === "begin" || kind === "savepoint" || kind === "release";
}

/** Whether the internal transaction must be committed before this query runs. */
export function commitsOwn(facts: StatementFacts): boolean {
  const { statement, multiStatement, inBlock } = facts;
  if (inBlock !== "refused" || statement.kind === "unparsable") return false;
  if (multiStatement) return true;
  return endsPlainly(facts) && commitOf(facts) === "may";
}

/** Whether the statement reads data, so that the transaction needs its snapshot first. */
export const looksAtData = (facts: StatementFacts): boolean =>
  facts.multiStatement || (takesSnapshot(facts, "Execute") && !precedesSnapshot(facts.statement));
