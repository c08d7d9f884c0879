/**
 * A deadlock, cancel request or lock_timeout interrupts a statement on the main node only. If the
 * query string contains COMMIT, the other nodes must commit exactly what the main node did. They
 * must also set the same savepoints.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { statementRanges } from "../../../core/sql/syntax/query_string.ts";
import { IDLE } from "../protocol/due_response.ts";
import { isSavepoint, mayHoldSeveral, runsCode } from "../protocol/effects.ts";
import { queryMessage } from "../protocol/messages.ts";
import { sqlOfQuery, type TextParameters } from "../routing/client_texts.ts";
import { isAborted, isGivenUp } from "./node_requests.ts";
import type { Replica } from "./replica.ts";
import type { Asked, NodeRequest } from "./scripts.ts";

/** Syntactically valid, so it fails only after the preceding statements have run. */
const failingSql = "SELECT CAST('the main node has stopped here' AS pg_catalog.int4)";
const savepointWords = /\b(?:savepoint|release|rollback)\b/i;

/**
 * The request for the other nodes, given the main node's response; undefined if they must run
 * nothing. Unless it was interrupted, they run all of `request`.
 */
export function forOthers(
  unit: NodeRequest,
  { replica, exchange }: Asked,
  texts: TextParameters,
): NodeRequest | undefined {
  if (!isGivenUp(exchange)) return unit;
  // The other nodes still run a CALL or DO, which may have committed. It usually stops there after
  // the same commits.
  if (isOutsideOfBlock(unit, replica) && !runsCode(unit.facts)) return undefined;
  if (unit.protocol !== "simple") return isAborted(exchange) ? undefined : unit;
  const { facts } = unit;
  const count = exchange.rowCounts.length;
  // The response reveals commits even in SQL that pgpool has not parsed.
  const hasEnded = exchange.commits > 0 || (facts.endsWithin && count > facts.endsAfter);
  const mayHaveSavepoint = count > 0 && replica.status !== IDLE && savepointWords.test(unit.sql);
  if (!hasEnded && !mayHaveSavepoint)
    return isAborted(exchange) || mayCommit(facts) ? undefined : unit;
  const query = unit.message(replica);
  const sql = sqlOfQuery(query, texts);
  const done = sql.slice(0, endOfStatements(sql, count, texts.standardStrings));
  const message = queryMessage(`${done}\n;${failingSql}`);
  return { ...unit, message: () => message };
}

/** Whether a commit or savepoint may preserve part of a failed request. */
export const mayOutlastError = ({ facts, sql }: NodeRequest, { exchange }: Asked): boolean =>
  exchange.commits > 0 || (mayHoldSeveral(facts) && savepointWords.test(sql));

/** Whether only some nodes have completed a statement that sets, releases or returns to a savepoint. */
export function haveOtherSavepoints(
  { facts, sql, statements }: NodeRequest,
  asked: readonly Asked[],
  { standardStrings }: TextParameters,
): boolean {
  const isAmong = statements?.some((each) => isSavepoint(each.facts));
  if (!isAmong && !isSavepoint(facts) && facts.savepointsWithin === "none") return false;
  const counts = asked.flatMap(({ exchange }) =>
    exchange.lost && !exchange.error ? [] : exchange.rowCounts.length,
  );
  if (statements !== undefined && isAmong)
    return statements
      .slice(Math.min(...counts), Math.max(...counts))
      .some((each) => isSavepoint(each.facts));
  return statementRanges(sql, standardStrings)
    .slice(Math.min(...counts), Math.max(...counts))
    .some(({ from, to }) => savepointWords.test(sql.slice(from, to)));
}

/** Whether the main node was stopped in a statement of which it may have committed some steps. */
export function mayHaveLeftSteps(unit: NodeRequest, { replica, exchange }: Asked): boolean {
  if (!isGivenUp(exchange) || !isOutsideOfBlock(unit, replica)) return false;
  return runsCode(unit.facts) || /\bconcurrently\b/i.test(unit.sql);
}

/** Whether a single statement has run without a transaction block, so that no rollback undoes it on another node. */
const isOutsideOfBlock = ({ executes, facts }: NodeRequest, { status }: Replica): boolean =>
  executes && status === IDLE && facts.inBlock === "refused" && !mayHoldSeveral(facts);

/**
 * A write runs without an internal block only if it is so long that just its prefix was analyzed.
 */
const mayCommit = ({ endsWithin, statement: { kind }, inBlock }: StatementFacts): boolean =>
  endsWithin || kind === "unparsable" || (kind === "write" && inBlock === "refused");

/** The offset just past the first `count` statements. */
export const endOfStatements = (sql: string, count: number, standardStrings: boolean): number =>
  statementRanges(sql, standardStrings)[count - 1]?.to ?? sql.length;
