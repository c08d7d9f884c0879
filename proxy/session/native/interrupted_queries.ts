/**
 * A deadlock, cancel request or lock_timeout interrupts a statement on the main node only. If the
 * query string contains COMMIT, the other nodes must commit exactly what the main node did. They
 * must also set the same savepoints.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { statementRanges } from "../../../core/sql/syntax/query_string.ts";
import { isCallOrDo, isSavepoint, mayBeMultiStatement } from "../../protocol/effects.ts";
import { queryMessage } from "../../protocol/messages.ts";
import { IDLE } from "../../protocol/pending_response.ts";
import { sqlOfQuery, type TextParameters } from "../router/sql_decoder.ts";
import { isAborted, isInterrupted } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { NodeExchange, NodeRequest } from "./scripts.ts";

/** Syntactically valid, so it fails only after the preceding statements have run. */
const failingSql = "SELECT CAST('the main node has stopped here' AS pg_catalog.int4)";
const savepointWords = /\b(?:savepoint|release|rollback)\b/i;

/**
 * The request for the other nodes, given the main node's response; undefined if they must run
 * nothing. Unless it was interrupted, they run all of `request`.
 */
export function requestForOthers(
  request: NodeRequest,
  { replica, exchange }: NodeExchange,
  texts: TextParameters,
): NodeRequest | undefined {
  if (!isInterrupted(exchange)) return request;
  // The other nodes still run a CALL or DO, which may have committed. It usually stops there after
  // the same commits.
  if (isOutsideOfBlock(request, replica) && !isCallOrDo(request.analysis)) return undefined;
  if (request.protocol !== "simple") return isAborted(exchange) ? undefined : request;
  const { analysis } = request;
  const count = exchange.rowCounts.length;
  // The response reveals commits even in SQL that pgpool has not parsed.
  const hasEnded =
    exchange.commits > 0 || (analysis.containsTransactionEnd && count > analysis.firstEndIndex);
  const mayHaveSavepoint = count > 0 && replica.status !== IDLE && savepointWords.test(request.sql);
  if (!hasEnded && !mayHaveSavepoint)
    return isAborted(exchange) || mayCommit(analysis) ? undefined : request;
  const query = request.message(replica);
  const sql = sqlOfQuery(query, texts);
  const done = sql.slice(0, endOfStatements(sql, count, texts.standardStrings));
  const message = queryMessage(`${done}\n;${failingSql}`);
  return { ...request, message: () => message };
}

/** Whether a commit or savepoint may preserve part of a failed request. */
export const maySurviveError = (
  { analysis, sql }: NodeRequest,
  { exchange }: NodeExchange,
): boolean => exchange.commits > 0 || (mayBeMultiStatement(analysis) && savepointWords.test(sql));

/** Whether only some nodes have completed a statement that sets, releases or returns to a savepoint. */
export function haveDivergentSavepoints(
  { analysis, sql, statements }: NodeRequest,
  exchanges: readonly NodeExchange[],
  { standardStrings }: TextParameters,
): boolean {
  const hasSavepoint = statements?.some((each) => isSavepoint(each.analysis));
  if (!hasSavepoint && !isSavepoint(analysis) && analysis.savepointsWithin === "none") return false;
  const counts = exchanges.flatMap(({ exchange }) =>
    exchange.lost && !exchange.error ? [] : exchange.rowCounts.length,
  );
  if (statements !== undefined && hasSavepoint)
    return statements
      .slice(Math.min(...counts), Math.max(...counts))
      .some((each) => isSavepoint(each.analysis));
  return statementRanges(sql, standardStrings)
    .slice(Math.min(...counts), Math.max(...counts))
    .some(({ from, to }) => savepointWords.test(sql.slice(from, to)));
}

/** Whether the main node was stopped in a statement of which it may have committed some steps. */
export function mayBePartlyCommitted(
  request: NodeRequest,
  { replica, exchange }: NodeExchange,
): boolean {
  if (!isInterrupted(exchange) || !isOutsideOfBlock(request, replica)) return false;
  return isCallOrDo(request.analysis) || /\bconcurrently\b/i.test(request.sql);
}

/** Whether a single statement has run without a transaction block, so that no rollback undoes it on another node. */
const isOutsideOfBlock = ({ executes, analysis }: NodeRequest, { status }: Replica): boolean =>
  executes &&
  status === IDLE &&
  analysis.blockBehavior === "refused" &&
  !mayBeMultiStatement(analysis);

/**
 * A write runs without an internal block only if it is so long that just its prefix was analyzed.
 */
const mayCommit = ({
  containsTransactionEnd,
  statement: { kind },
  blockBehavior,
}: StatementAnalysis): boolean =>
  containsTransactionEnd ||
  kind === "unparsable" ||
  (kind === "write" && blockBehavior === "refused");

/** The offset just past the first `count` statements. */
export const endOfStatements = (sql: string, count: number, standardStrings: boolean): number =>
  statementRanges(sql, standardStrings)[count - 1]?.to ?? sql.length;
