/**
 * A cancel request that arrives while a server logs the duration of a statement causes an error behind the
 * CommandComplete. Outside of a transaction block the statement may be committed by then, so all nodes must run it.
 */
import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { isChained, undoesPart } from "../../../core/sql/analysis/transaction_end.ts";
import { statementRanges } from "../../../core/sql/syntax/query_string.ts";
import { FAILED, IDLE } from "../protocol/due_response.ts";
import { WHOLE_SIZE_MAX } from "../protocol/messages.ts";
import { fieldOf } from "../protocol/server_frames.ts";
import { sqlOfQuery, type TextParameters } from "../routing/client_texts.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { Asked, NodeRequest, Script } from "./scripts.ts";

/**
 * PostgreSQL commits these at their Execute. CALL, DO and the last step of CREATE INDEX CONCURRENTLY and its like wait
 * for the Sync, so an error in front of that undoes them.
 */
const committing: ReadonlySet<string> = new Set([
  "CreatedbStmt",
  "DropdbStmt",
  "CreateTableSpaceStmt",
  "DropTableSpaceStmt",
  "AlterSystemStmt",
]);
/** pgpool replaces 57014 by 40P01 when it has cancelled the victim of a deadlock. */
const byCancel: ReadonlySet<string | undefined> = new Set(["57014", "40P01"]);
const movesDatabase = /database\s+(?:"[^"]*"|[^\s"]+)\s+(?:(?:set|with)\s+)?tablespace\b/i;

function commitsAtExecute({ statement }: StatementFacts, sql: string): boolean {
  if (statement.kind === "discard") return statement.target === "all";
  if (statement.kind !== "other") return false;
  const { tag } = statement;
  return tag === "AlterDatabaseStmt" ? movesDatabase.test(sql) : committing.has(tag);
}

/** The number of statements in a Query. Where its tokens are not read, semicolons in strings make it too high. */
function statementCount(query: Uint8Array, texts: TextParameters): number {
  const sql = sqlOfQuery(query, texts);
  if (query.length <= WHOLE_SIZE_MAX) return statementRanges(sql, texts.standardStrings).length;
  return sql.split(";").filter((part) => /\S/.test(part)).length;
}

/** Takes the answer for a success if the node has committed all of `unit` before its error. */
export function forgetLateError(
  unit: NodeRequest,
  { replica, exchange }: Asked,
  texts: TextParameters,
): void {
  const { error, rowCounts } = exchange;
  if (error === undefined || !exchange.hasExecuted || replica.status !== IDLE) return;
  if (exchange.lost || !byCancel.has(fieldOf(error, "C"))) return;
  // A Query is committed before the CommandComplete of its last statement.
  const isCommitted =
    unit.protocol === "simple"
      ? rowCounts.length === statementCount(unit.message(replica), texts)
      : commitsAtExecute(unit.facts, unit.sql);
  if (isCommitted) exchange.forgetError();
}

/**
 * Behind AND CHAIN or ROLLBACK TO such an error fails a transaction that has done nothing since. So that node
 * rolls back to the same place once more.
 */
export function* undoLateErrors(
  group: ReplicaGroup,
  { facts: { statement }, sql }: NodeRequest,
  asked: readonly Asked[],
): Script {
  if (!isChained(statement) && !undoesPart(statement)) return;
  const late = asked.filter(
    ({ replica, exchange }) => replica.status === FAILED && exchange.hasExecuted,
  );
  if (late.length === 0) return;
  const replicas = late.map(({ replica }) => replica);
  group.bind(replicas);
  const again = yield* group.ask(replicas, isChained(statement) ? "ROLLBACK AND CHAIN" : sql);
  group.release();
  for (const [i, { exchange }] of late.entries()) {
    if (again[i]?.error === undefined || again[i].lost) exchange.forgetError();
  }
}
