/**
 * A deadlock, a cancel request or lock_timeout stops a statement on the main node only. When that is in a query string
 * with its own COMMIT, the other nodes must commit what the main node has committed, and nothing behind it. They must
 * also get the savepoints that it has set.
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

/** The grammar accepts this statement, so it fails only when those before it have run. */
const failingSql = "SELECT CAST('the main node has stopped here' AS pg_catalog.int4)";
const savepointWords = /\b(?:savepoint|release|rollback)\b/i;

/**
 * What the other nodes run when the main node has given this answer; undefined when they must run nothing. After a
 * success or an error of another kind they run all of `unit`.
 */
export function forOthers(
  unit: NodeRequest,
  { replica, exchange }: Asked,
  texts: TextParameters,
): NodeRequest | undefined {
  if (!isGivenUp(exchange)) return unit;
  // The other nodes still run a CALL or DO, which may have committed. It usually stops there behind the same commits.
  if (isOutsideOfBlock(unit, replica) && !runsCode(unit.facts)) return undefined;
  if (unit.protocol !== "simple") return isAborted(exchange) ? undefined : unit;
  const { facts } = unit;
  const count = exchange.rowCounts.length;
  // The answer shows the commits also of a text that pgpool has not parsed.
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

/** Whether something of a failed answer may outlast its error, by a commit or a savepoint. */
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

/** A write is refused a block only when it is so long that pgpool has read just its beginning. */
const mayCommit = ({ endsWithin, statement: { kind }, inBlock }: StatementFacts): boolean =>
  endsWithin || kind === "unparsable" || (kind === "write" && inBlock === "refused");

/** The index behind the first `count` statements. */
export const endOfStatements = (sql: string, count: number, standardStrings: boolean): number =>
  statementRanges(sql, standardStrings)[count - 1]?.to ?? sql.length;
