/** Compares the nodes' responses to a request, and decides the order in which the nodes run it. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { precedesSnapshot } from "../../../core/sql/analysis/transaction_block.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { takesSnapshot } from "../../protocol/effects.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import { commitOf, endsWithoutChain } from "../../protocol/transaction_ends.ts";
import { ABORT_SQLSTATES } from "./agreement.ts";
import type { Exchange } from "./exchange.ts";
import type { Replica } from "./replica.ts";
import type { NodeExchange, NodeRequest } from "./scripts.ts";

/** Fast check for the common case, without building any strings. */
export function allSucceededAlike(exchanges: readonly NodeExchange[]): boolean {
  const main = exchanges[0]?.exchange;
  return exchanges.every(({ exchange: { failure, kind, rowCounts } }) => {
    if (main === undefined || failure !== undefined || kind !== main.kind) return false;
    const { rowCounts: counts } = main;
    return rowCounts.length === counts.length && rowCounts.every((count, i) => count === counts[i]);
  });
}

const sqlstateOf = (error: Uint8Array): string => fieldOf(error, "C") ?? "";

export const isAborted = ({ failure: error }: Exchange): boolean =>
  error !== undefined && ABORT_SQLSTATES.has(sqlstateOf(error));

/**
 * Like `isAborted`, plus lock_timeout: the statement may be blocked by a read that ran only on this
 * node.
 */
export const isInterrupted = (exchange: Exchange): boolean =>
  isAborted(exchange) ||
  (exchange.failure !== undefined && sqlstateOf(exchange.failure) === "55P03");

/** Sorts nodes by completed statements, descending. The main node wins ties. */
export const furthestFirst = (exchanges: readonly NodeExchange[]): readonly Replica[] =>
  exchanges
    .toSorted((a, b) => b.exchange.rowCounts.length - a.exchange.rowCounts.length)
    .map(({ replica }) => replica);

/**
 * Whether the request takes no locks that could block other sessions, so that node order does not
 * matter.
 */
export function mayRunInParallel({
  analysis,
  executes,
  requiresSnapshot,
  prelude,
}: NodeRequest): boolean {
  const { statement, multiStatement } = analysis;
  if (!executes || prelude !== undefined) return false;
  // Drivers reset connections with such a query string, or with DISCARD ALL.
  if (multiStatement)
    return (
      analysis.onlySettings &&
      !analysis.containsTransactionEnd &&
      analysis.blockBehavior !== "transactional"
    );
  // Parsing a write after the SET locks its table.
  if (statement.kind === "set" || discardsAll(statement)) return !requiresSnapshot;
  if (statement.kind !== "transaction") return false;
  const { kind } = statement.control;
  return kind === "begin" || kind === "savepoint" || kind === "release";
}

/** Whether the internal transaction must be committed before this query runs. */
export function commitsInternal(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, blockBehavior } = analysis;
  if (blockBehavior !== "refused" || statement.kind === "unparsable") return false;
  if (multiStatement) return true;
  return endsWithoutChain(analysis) && commitOf(analysis) === "may";
}

/** Whether the statement reads data, so that the transaction needs its snapshot first. */
export const readsData = (analysis: StatementAnalysis): boolean =>
  analysis.multiStatement ||
  (takesSnapshot(analysis, "Execute") && !precedesSnapshot(analysis.statement));
