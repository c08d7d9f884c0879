/** The effects of a statement on the session's transactions, names and portals. */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { noPoolEffects } from "../../core/sql/analysis/pool_effects.ts";
import { type SessionStateFlags, stateFlag } from "../../core/sql/analysis/session_state_flags.ts";
import { isParseNeutral } from "../../core/sql/analysis/set_values.ts";
import { isBegin, isRollbackTo } from "../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../core/sql/syntax/statement.ts";
import { commandComplete } from "../../core/wire/backend.ts";
import { mayEnd } from "./transaction_ends.ts";

/**
 * A statement with unknown effects, such as a function that is called by its OID: it may write to any
 * table.
 */
export const anyWriteSql = "INSERT INTO pg_largeobject DEFAULT VALUES";

/** BEGIN, START TRANSACTION. */
export const beginsTransaction = ({ statement }: StatementAnalysis): boolean => isBegin(statement);

/** Whether this is a BEGIN that names no isolation level. */
export const takesDefaultIsolation = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "transaction" &&
  statement.control.kind === "begin" &&
  statement.control.isolation === undefined;

/** SAVEPOINT and RELEASE. */
export const isSavepoint = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "transaction" &&
  (statement.control.kind === "savepoint" || statement.control.kind === "release");

/** Whether the SQL shows that it leaves no session state after its transaction. */
export const endsWithTransaction = (analysis: StatementAnalysis): boolean =>
  analysis.isStateless ||
  (!analysis.multiStatement && (isSavepoint(analysis) || analysis.statement.kind === "empty"));

/**
 * Whether this single read or write is stateless apart from the functions and types it uses, such
 * as nextval(), an enum or a user-defined function. Also true for `setsLocally`.
 */
export function looksStateless(analysis: StatementAnalysis): boolean {
  const { kind } = analysis.statement;
  const { acquires, releases } = analysis.stateFlags;
  if (analysis.multiStatement || (acquires | releases) !== stateFlag.nothing) return false;
  if (kind === "set") return setsLocally(analysis);
  if ((kind !== "select" && kind !== "write") || analysis.ddlScope !== "nothing") return false;
  const sets = analysis.stateLevel !== "nothing" || analysis.nodeSettingScope !== "nothing";
  if (
    analysis.poolEffects !== noPoolEffects ||
    (sets && !(analysis.hasOnlyLocalState && setsLocally(analysis)))
  )
    return false;
  return (
    !analysis.readsCurrval &&
    !analysis.locksExclusively &&
    analysis.signalledPid === undefined &&
    analysis.signalCall === undefined
  );
}

/** Whether a rollback fully undoes this single statement, judging by its SQL. Includes DDL. */
export function isUndoneByRollback(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, blockBehavior, stateFlags } = analysis;
  if (statement.kind !== "other") return looksStateless(analysis);
  if (multiStatement || isCallOrDo(analysis)) return false;
  return blockBehavior === "transactional" && stateFlags.acquires === stateFlag.nothing;
}

/** Whether the statement sets a timeout or a name such as `app.tenant` for its transaction, and no other setting. */
export const setsLocally = ({ settingChanges }: StatementAnalysis): boolean =>
  settingChanges.length > 0 &&
  settingChanges.every(
    ({ isLocal, name, to }) => isLocal && to === "value" && isParseNeutral(name ?? ""),
  );

/** DECLARE … CURSOR. */
export const isDeclareCursor = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "other" && statement.tag === "DeclareCursorStmt";

/** FETCH or MOVE. Its columns are those of the cursor that is open when it is parsed. */
export const isFetch = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "other" && statement.tag === "FetchStmt";

/** Whether the statement is an error outside of a transaction block. */
export const needsBlock = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "other" &&
  (statement.tag === "DeclareCursorStmt" || statement.tag === "LockStmt");

/** The statement in a PGPOOL EXPLAIN ROUTE command. */
export function explainedBy({ statement }: StatementAnalysis): string | undefined {
  if (statement.kind !== "pgpool" || statement.command.kind !== "explain_route") return undefined;
  return statement.command.sql;
}

/** Whether the statement is COPY … FROM STDIN, so that the client sends data next. */
export function readsCopyData({ statement }: StatementAnalysis): boolean {
  return statement.kind === "copy" && statement.fromClient && statement.throughClient;
}

/** Whether the client may send data next. A text that pgpool cannot parse may contain a COPY. */
export function mayReadCopyData(analysis: StatementAnalysis): boolean {
  return (
    analysis.containsCopy || analysis.statement.kind === "unparsable" || readsCopyData(analysis)
  );
}

/** Whether the statement may have columns. The others are known to have none. */
export function mayReturnRows({ statement }: StatementAnalysis, sql: string): boolean {
  switch (statement.kind) {
    case "write":
      return /returning/i.test(sql);
    case "other":
      return statement.tag === "FetchStmt" || statement.tag === "CallStmt";
    case "select":
    case "show":
    case "explain":
    case "execute":
    case "unparsable":
    case "pgpool":
      return true;
    default:
      return false;
  }
}

const nameKeywords = /execute|prepare|deallocate/i;

/** Whether the statement may execute or remove prepared statements, or needs a free name for a new one. */
export function mayUseNames(analysis: StatementAnalysis, sql: string): boolean {
  const { kind } = analysis.statement;
  if (kind === "execute" || kind === "deallocate" || kind === "prepare") return true;
  if (analysis.executes !== undefined) return true;
  const hides =
    kind === "explain" ||
    kind === "other" ||
    kind === "create_temp_table" ||
    analysis.calledFunctions.length > 0;
  return (hides || mayBeMultiStatement(analysis)) && nameKeywords.test(sql);
}

/** EXPLAIN EXECUTE and CREATE TABLE AS EXECUTE look for their prepared statement only when they are executed. */
export const resolvesAtExecute = ({ executes, multiStatement }: StatementAnalysis): boolean =>
  executes !== undefined && !multiStatement;

/** Whether the statement may contain SQL's PREPARE. */
export function mayPrepare(analysis: StatementAnalysis): boolean {
  const { statement, prepares, multiStatement, isAnalysed } = analysis;
  const isUnknown = statement.kind === "unparsable" || (multiStatement && !isAnalysed);
  return statement.kind === "prepare" || prepares.length > 0 || isUnknown;
}

/** Whether the Parse or Execute of the statement takes a snapshot of the data. */
export function takesSnapshot(
  { statement }: StatementAnalysis,
  step: "Parse" | "Execute",
): boolean {
  switch (statement.kind) {
    case "select":
      return true;
    case "empty":
    case "show":
    case "set":
    case "transaction":
    case "deallocate":
    case "discard":
      return false;
    default:
      return step === "Execute";
  }
}

/** Whether the text is one CALL or DO. */
export const isCallOrDo = ({ statement, multiStatement }: StatementAnalysis): boolean =>
  !multiStatement &&
  statement.kind === "other" &&
  (statement.tag === "CallStmt" || statement.tag === "DoStmt");

/**
 * Whether part of a failed query may persist, through a commit or ROLLBACK TO. `inTransaction`: a
 * block is still open after the error. `completed`: the number of successful statements.
 */
export function mayPartlyPersist(
  analysis: StatementAnalysis,
  inTransaction: boolean,
  completed = Number.POSITIVE_INFINITY,
): boolean {
  if (!analysis.multiStatement) return !inTransaction && isCallOrDo(analysis);
  if (analysis.onlySettings) return false;
  const hasEnded = analysis.containsTransactionEnd && completed > analysis.firstEndIndex;
  return (
    hasEnded || !analysis.isAnalysed || (inTransaction && analysis.savepointsWithin !== "none")
  );
}

/** Whether PostgreSQL refuses the statement after a query in the same transaction. */
export function mustPrecedeQueries({ statement }: StatementAnalysis): boolean {
  switch (statement.kind) {
    case "transaction":
    case "set":
    case "discard":
    case "other":
    case "unparsable":
      return true;
    default:
      return false;
  }
}

/**
 * Whether the statement may change transaction characteristics, which PostgreSQL rejects after a
 * query.
 */
export function maySetTransactionMode(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, onlySettings, nodeSettingScope } = analysis;
  if (multiStatement)
    return beginsTransaction(analysis) || onlySettings || nodeSettingScope !== "nothing";
  if (statement.kind === "set") return /transaction/i.test(statement.name);
  return beginsTransaction(analysis) || statement.kind === "unparsable";
}

/** The session state after this statement succeeds. Its transaction may still roll back. */
export const stateFlagsAfter = (
  before: SessionStateFlags,
  { statement, stateFlags }: StatementAnalysis,
): SessionStateFlags => (discardsAll(statement) ? stateFlag.nothing : before | stateFlags.acquires);

/**
 * Whether the SQL may change session state beyond its transaction. Ignores functions, triggers and
 * rules: they rarely do, and a failover must not terminate every session that uses them.
 */
export function maySet({
  statement,
  stateLevel,
  hasOnlyLocalState,
  nodeSettingScope,
}: StatementAnalysis): boolean {
  if (statement.kind === "discard" || statement.kind === "unparsable") return true;
  if (nodeSettingScope === "session") return true;
  return stateLevel !== "nothing" && !hasOnlyLocalState;
}

/** Whether the statement removes names, so that the following messages must wait for its result. */
export function mayDropNames(analysis: StatementAnalysis): boolean {
  const { kind } = analysis.statement;
  const dropsNames = kind === "deallocate" || kind === "discard" || mayBeMultiStatement(analysis);
  return dropsNames || portalsClosed(analysis) !== "none";
}

/** Whether the text may remove prepared statements. */
export const mayDeallocate = ({ statement, deallocates }: StatementAnalysis): boolean =>
  statement.kind === "deallocate" ||
  statement.kind === "unparsable" ||
  discardsAll(statement) ||
  deallocates.length > 0;

/** Whether the query may contain more statements than the analysis describes. */
export function mayBeMultiStatement({ statement, multiStatement }: StatementAnalysis): boolean {
  return multiStatement || statement.kind === "unparsable";
}

/**
 * The portals that the statement closes. The end of a transaction closes all, and CLOSE ALL all but its own.
 * CLOSE, ROLLBACK TO and a text that pgpool cannot parse may close some.
 */
export function portalsClosed(analysis: StatementAnalysis): "none" | "some" | "others" | "all" {
  const { statement, containsClose, cursor, multiStatement } = analysis;
  if (mayEnd(analysis)) return "all";
  const isClose = statement.kind === "other" && statement.tag === "ClosePortalStmt";
  if (isClose && cursor === "" && !multiStatement) return "others";
  const isUnknown = statement.kind === "unparsable";
  return containsClose || isClose || isUnknown || isRollbackTo(statement) ? "some" : "none";
}

/**
 * Whether the session may have temporary tables after the statement. Only statements that are known to be
 * harmless create none.
 */
export function mayCreateTemporary(analysis: StatementAnalysis): boolean {
  const { statement } = analysis;
  if (analysis.multiStatement) return !analysis.onlySettings;
  if (statement.kind === "select")
    return analysis.indirectTempAccess !== "nothing" || analysis.destination === "primary";
  return statement.kind === "explain" ? statement.analyze : !harmlessKinds.has(statement.kind);
}
const harmlessKinds: ReadonlySet<StatementAnalysis["statement"]["kind"]> = new Set([
  ...(["empty", "pgpool", "show", "transaction", "set", "discard"] as const),
  ...(["deallocate", "listen"] as const),
]);

/** Whether the server caches a plan for the statement. */
export const hasPlan = ({ statement: { kind } }: StatementAnalysis): boolean =>
  kind === "select" || kind === "write";

const begun = commandComplete("BEGIN");
const started = commandComplete("START TRANSACTION");

/** The CommandComplete of BEGIN or START TRANSACTION. */
export function beginComplete({ statement }: StatementAnalysis): Uint8Array {
  const control = statement.kind === "transaction" ? statement.control : undefined;
  return control?.kind === "begin" && control.isStart ? started : begun;
}
