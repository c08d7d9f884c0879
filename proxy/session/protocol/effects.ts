/** The effects of a statement on the session's transactions, names and portals. */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { type Holdings, holding } from "../../../core/sql/analysis/holdings.ts";
import { nothingKept } from "../../../core/sql/analysis/kept_connections.ts";
import { isBesideMeaning } from "../../../core/sql/analysis/set_values.ts";
import { isBegin, undoesPart } from "../../../core/sql/analysis/transaction_end.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import { mayEnd } from "./transaction_ends.ts";

/**
 * A statement with unknown effects, such as a function that is called by its OID: it may write to any
 * table.
 */
export const anyWriteSql = "INSERT INTO pg_largeobject DEFAULT VALUES";

/** BEGIN, START TRANSACTION. */
export const begins = ({ statement }: StatementFacts): boolean => isBegin(statement);

/** Whether this is a BEGIN that names no isolation level. */
export const takesDefaultIsolation = ({ statement }: StatementFacts): boolean =>
  statement.kind === "transaction" &&
  statement.control.kind === "begin" &&
  statement.control.isolation === undefined;

/** SAVEPOINT and RELEASE. */
export const isSavepoint = ({ statement }: StatementFacts): boolean =>
  statement.kind === "transaction" &&
  (statement.control.kind === "savepoint" || statement.control.kind === "release");

/** Whether the SQL shows that it leaves no session state after its transaction. */
export const endsWithTransaction = (facts: StatementFacts): boolean =>
  facts.isPlain ||
  (!facts.multiStatement && (isSavepoint(facts) || facts.statement.kind === "empty"));

/**
 * Whether this single read or write is stateless apart from the functions and types it uses, such
 * as nextval(), an enum or a user-defined function. Also true for `setsLocally`.
 */
export function isPlainByText(facts: StatementFacts): boolean {
  const { kind } = facts.statement;
  const { takes, releases } = facts.holdings;
  if (facts.multiStatement || (takes | releases) !== holding.nothing) return false;
  if (kind === "set") return setsLocally(facts);
  if ((kind !== "select" && kind !== "write") || facts.redefines !== "nothing") return false;
  const sets = facts.leaves !== "nothing" || facts.setsHere !== "nothing";
  if (facts.kept !== nothingKept || (sets && !(facts.leavesOnlyLocal && setsLocally(facts))))
    return false;
  return !facts.readsLastNumber && !facts.locksExclusively && facts.signalledPid === undefined;
}

/** Whether a rollback fully undoes this single statement, judging by its SQL. Includes DDL. */
export function isUndoneByRollback(facts: StatementFacts): boolean {
  const { statement, multiStatement, inBlock, holdings } = facts;
  if (statement.kind !== "other") return isPlainByText(facts);
  if (multiStatement || runsCode(facts)) return false;
  return inBlock === "undone" && holdings.takes === holding.nothing;
}

/** Whether the statement sets a timeout or a name such as `app.tenant` for its transaction, and no other setting. */
export const setsLocally = ({ settingChanges }: StatementFacts): boolean =>
  settingChanges.length > 0 &&
  settingChanges.every(
    ({ isLocal, name, to }) => isLocal && to === "value" && isBesideMeaning(name ?? ""),
  );

/** DECLARE … CURSOR. */
export const declares = ({ statement }: StatementFacts): boolean =>
  statement.kind === "other" && statement.tag === "DeclareCursorStmt";

/** FETCH or MOVE. Its columns are those of the cursor that is open when it is parsed. */
export const fetches = ({ statement }: StatementFacts): boolean =>
  statement.kind === "other" && statement.tag === "FetchStmt";

/** Whether the statement is an error outside of a transaction block. */
export const needsBlock = ({ statement }: StatementFacts): boolean =>
  statement.kind === "other" &&
  (statement.tag === "DeclareCursorStmt" || statement.tag === "LockStmt");

/** The statement in a PGPOOL EXPLAIN ROUTE command. */
export function explainedBy({ statement }: StatementFacts): string | undefined {
  if (statement.kind !== "pgpool" || statement.command.kind !== "explain_route") return undefined;
  return statement.command.sql;
}

/** Whether the statement is COPY … FROM STDIN, so that the client sends data next. */
export function readsCopyData({ statement }: StatementFacts): boolean {
  return statement.kind === "copy" && statement.fromClient && statement.throughClient;
}

/** Whether the client may send data next. A text that pgpool cannot parse may contain a COPY. */
export function mayReadCopyData(facts: StatementFacts): boolean {
  return facts.copiesWithin || facts.statement.kind === "unparsable" || readsCopyData(facts);
}

/** Whether the statement may have columns. The others are known to have none. */
export function mayReturnRows({ statement }: StatementFacts, sql: string): boolean {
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

const namesWords = /execute|prepare|deallocate/i;

/** Whether the statement may execute or remove prepared statements, or needs a free name for a new one. */
export function mayUseNames(facts: StatementFacts, sql: string): boolean {
  const { kind } = facts.statement;
  if (kind === "execute" || kind === "deallocate" || kind === "prepare") return true;
  if (facts.executes !== undefined) return true;
  const hides =
    kind === "explain" ||
    kind === "other" ||
    kind === "create_temp_table" ||
    facts.calledFunctions.length > 0;
  return (hides || mayHoldSeveral(facts)) && namesWords.test(sql);
}

/** EXPLAIN EXECUTE and CREATE TABLE AS EXECUTE look for their prepared statement only when they are executed. */
export const looksLate = ({ executes, multiStatement }: StatementFacts): boolean =>
  executes !== undefined && !multiStatement;

/** Whether the statement may contain SQL's PREPARE. */
export function mayPrepare(facts: StatementFacts): boolean {
  const { statement, prepares, multiStatement, isAnalysed } = facts;
  const isUnknown = statement.kind === "unparsable" || (multiStatement && !isAnalysed);
  return statement.kind === "prepare" || prepares.length > 0 || isUnknown;
}

/** Whether the Parse or Execute of the statement takes a snapshot of the data. */
export function takesSnapshot({ statement }: StatementFacts, step: "Parse" | "Execute"): boolean {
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
export const runsCode = ({ statement, multiStatement }: StatementFacts): boolean =>
  !multiStatement &&
  statement.kind === "other" &&
  (statement.tag === "CallStmt" || statement.tag === "DoStmt");

/**
 * Whether part of a failed query may persist, through a commit or ROLLBACK TO. `inTransaction`: a
 * block is still open after the error. `completed`: the number of successful statements.
 */
export function mayLastInPart(
  facts: StatementFacts,
  inTransaction: boolean,
  completed = Number.POSITIVE_INFINITY,
): boolean {
  if (!facts.multiStatement) return !inTransaction && runsCode(facts);
  if (facts.onlySettings) return false;
  const hasEnded = facts.endsWithin && completed > facts.endsAfter;
  return hasEnded || !facts.isAnalysed || (inTransaction && facts.savepointsWithin !== "none");
}

/** Whether PostgreSQL refuses the statement after a query in the same transaction. */
export function mindsQueries({ statement }: StatementFacts): boolean {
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
 * Whether the statement may need an exclusive lock on a table, which a standby takes too when it replays
 * the statement.
 */
export function mayLockTables(facts: StatementFacts): boolean {
  const { kind } = facts.statement;
  return mayHoldSeveral(facts) || kind === "other" || kind === "drop_table";
}

/**
 * Whether the statement may change transaction characteristics, which PostgreSQL rejects after a
 * query.
 */
export function mindsReads(facts: StatementFacts): boolean {
  const { statement, multiStatement, onlySettings, setsHere } = facts;
  if (multiStatement) return begins(facts) || onlySettings || setsHere !== "nothing";
  if (statement.kind === "set") return /transaction/i.test(statement.name);
  return begins(facts) || statement.kind === "unparsable";
}

/**
 * Whether the statement affects all nodes, wherever the segment runs: settings, transaction control
 * and prepared statement names.
 */
export function concernsAll({ destination, statement }: StatementFacts): boolean {
  const { kind } = statement;
  return destination === "both" || kind === "deallocate" || kind === "prepare";
}

/** The session state after this statement succeeds. Its transaction may still roll back. */
export const holdingsAfter = (
  before: Holdings,
  { statement, holdings }: StatementFacts,
): Holdings => (discardsAll(statement) ? holding.nothing : before | holdings.takes);

/**
 * Whether the SQL may change session state beyond its transaction. Ignores functions, triggers and
 * rules: they rarely do, and a failover must not terminate every session that uses them.
 */
export function maySet({ statement, leaves, leavesOnlyLocal, setsHere }: StatementFacts): boolean {
  if (statement.kind === "discard" || statement.kind === "unparsable") return true;
  if (setsHere === "session") return true;
  return leaves !== "nothing" && !leavesOnlyLocal;
}

/** Whether the statement removes names, so that the following messages must wait for its result. */
export function forgets(facts: StatementFacts): boolean {
  const { kind } = facts.statement;
  const forgetsNames = kind === "deallocate" || kind === "discard" || mayHoldSeveral(facts);
  return forgetsNames || portalsClosed(facts) !== "none";
}

/** Whether the text may remove prepared statements. */
export const mayDeallocate = ({ statement, deallocates }: StatementFacts): boolean =>
  statement.kind === "deallocate" ||
  statement.kind === "unparsable" ||
  discardsAll(statement) ||
  deallocates.length > 0;

/** Whether the query may contain more statements than the analysis describes. */
export function mayHoldSeveral({ statement, multiStatement }: StatementFacts): boolean {
  return multiStatement || statement.kind === "unparsable";
}

/**
 * The portals that the statement closes. The end of a transaction closes all, and CLOSE ALL all but its own.
 * CLOSE, ROLLBACK TO and a text that pgpool cannot parse may close some.
 */
export function portalsClosed(facts: StatementFacts): "none" | "some" | "others" | "all" {
  const { statement, closesWithin, cursor, multiStatement } = facts;
  if (mayEnd(facts)) return "all";
  const isClose = statement.kind === "other" && statement.tag === "ClosePortalStmt";
  if (isClose && cursor === "" && !multiStatement) return "others";
  const isUnknown = statement.kind === "unparsable";
  return closesWithin || isClose || isUnknown || undoesPart(statement) ? "some" : "none";
}

/**
 * Whether the session may have temporary tables after the statement. Only statements that are known to be
 * harmless create none.
 */
export function mayCreateTemporary(facts: StatementFacts): boolean {
  const { statement } = facts;
  if (facts.multiStatement) return !facts.onlySettings;
  if (statement.kind === "select")
    return facts.reachesUnnamed !== "nothing" || facts.destination === "primary";
  return statement.kind === "explain" ? statement.analyze : !creatingNothing.has(statement.kind);
}
const creatingNothing: ReadonlySet<StatementFacts["statement"]["kind"]> = new Set([
  ...(["empty", "pgpool", "show", "transaction", "set", "discard"] as const),
  ...(["deallocate", "listen"] as const),
]);
