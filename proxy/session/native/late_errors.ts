/**
 * A cancel request that arrives while a server logs a statement's duration causes an error after
 * CommandComplete. Outside a transaction block the statement may already be committed, so all nodes
 * must run it.
 */
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { isChained, isRollbackTo } from "../../../core/sql/analysis/transaction_end.ts";
import { statementRanges } from "../../../core/sql/syntax/query_string.ts";
import { BUFFERED_SIZE_MAX } from "../../protocol/messages.ts";
import { FAILED, IDLE } from "../../protocol/pending_response.ts";
import { fieldOf } from "../../protocol/server_frames.ts";
import { sqlOfQuery, type TextParameters } from "../router/sql_decoder.ts";
import type { ReplicaGroup } from "./replica_group.ts";
import type { NodeExchange, NodeRequest, Script } from "./scripts.ts";

/**
 * PostgreSQL commits these at Execute. CALL, DO and the last step of commands like CREATE INDEX
 * CONCURRENTLY commit at Sync, so an earlier error rolls them back.
 */
const committing: ReadonlySet<string> = new Set([
  "CreatedbStmt",
  "DropdbStmt",
  "CreateTableSpaceStmt",
  "DropTableSpaceStmt",
  "AlterSystemStmt",
]);
/** pgpool replaces 57014 by 40P01 when it has cancelled the victim of a deadlock. */
const cancelSqlstates: ReadonlySet<string | undefined> = new Set(["57014", "40P01"]);
const movesDatabase = /database\s+(?:"[^"]*"|[^\s"]+)\s+(?:(?:set|with)\s+)?tablespace\b/i;

function commitsAtExecute({ statement }: StatementAnalysis, sql: string): boolean {
  if (statement.kind === "discard") return statement.target === "all";
  if (statement.kind !== "other") return false;
  const { tag } = statement;
  return tag === "AlterDatabaseStmt" ? movesDatabase.test(sql) : committing.has(tag);
}

/**
 * The number of statements in a Query. Long queries are not tokenized, so semicolons in strings
 * inflate the count.
 */
function statementCount(query: Uint8Array, texts: TextParameters): number {
  const sql = sqlOfQuery(query, texts);
  if (query.length <= BUFFERED_SIZE_MAX) return statementRanges(sql, texts.standardStrings).length;
  return sql.split(";").filter((part) => /\S/.test(part)).length;
}

/** Treats the response as a success if the node committed all of `request` before the error. */
export function ignoreLateError(
  request: NodeRequest,
  { replica, exchange }: NodeExchange,
  texts: TextParameters,
): void {
  const { error, rowCounts } = exchange;
  if (error === undefined || !exchange.hasExecuted || replica.status !== IDLE) return;
  if (exchange.lost || !cancelSqlstates.has(fieldOf(error, "C"))) return;
  // A Query is committed before the CommandComplete of its last statement.
  const isCommitted =
    request.protocol === "simple"
      ? rowCounts.length === statementCount(request.message(replica), texts)
      : commitsAtExecute(request.analysis, request.sql);
  if (isCommitted) exchange.clearError();
}

/**
 * After AND CHAIN or ROLLBACK TO, a late error aborts a transaction that has done nothing since.
 * That node can roll back to the same point again.
 */
export function* undoLateErrors(
  group: ReplicaGroup,
  { analysis: { statement }, sql }: NodeRequest,
  exchanges: readonly NodeExchange[],
): Script {
  if (!isChained(statement) && !isRollbackTo(statement)) return;
  const late = exchanges.filter(
    ({ replica, exchange }) => replica.status === FAILED && exchange.hasExecuted,
  );
  if (late.length === 0) return;
  const replicas = late.map(({ replica }) => replica);
  group.setCommitRole(replicas);
  const again = yield* group.query(replicas, isChained(statement) ? "ROLLBACK AND CHAIN" : sql);
  group.clearCommitRoles();
  for (const [i, { exchange }] of late.entries()) {
    if (again[i]?.error === undefined || again[i].lost) exchange.clearError();
  }
}
