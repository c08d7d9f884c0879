/**
 * Splits a query string into parts that behave the same when sent as separate Query messages, up to
 * the first error.
 */

import { statementRanges } from "../syntax/query_string.ts";
import { TokenizedSql } from "../syntax/tokens.ts";
import type { StatementAnalysis } from "./analyze.ts";
import { mayUseDefaults } from "./replication_analysis.ts";
import { precedesSnapshot } from "./transaction_block.ts";
import { isBegin, isChained, transactionEndOf } from "./transaction_end.ts";

export type QueryPart = {
  /** Indexes in the query string. */
  readonly from: number;
  readonly to: number;
  /** PostgreSQL runs the part in a block with others, where a statement such as LOCK does not run as it would alone. */
  readonly isInBlock?: boolean;
};

export type PartsContext = {
  /** The transaction status before the string. */
  readonly status: "I" | "T" | "E";
  analyze(sql: string): StatementAnalysis;
};

/** PostgreSQL parses a whole string first, so these settings must not change how its later statements are read. */
const lexerSettings =
  /client_encoding|standard_conforming_strings|backslash_quote|\b(?:(?:set|local|session)\s+names\b(?!\s*=)|reset\s+all\b)/i;

/**
 * Whether the string may commit writes, or has writes that need locks or values of the main node in a transaction that
 * it opens or repairs itself. In native replication the main node would otherwise commit the string and release its
 * locks before the other nodes run it, and another client's write could overtake it there.
 */
export function needsParts(
  analysis: StatementAnalysis,
  sql: string,
  status: PartsContext["status"],
): boolean {
  if (!analysis.multiStatement || analysis.onlySettings || analysis.blockBehavior !== "refused")
    return false;
  if (lexerSettings.test(sql)) return false;
  if (analysis.containsTransactionEnd)
    return status !== "I" || analysis.laterWrites || analysis.statement.kind !== "transaction";
  if (mayInvalidateColumns(analysis)) return true;
  const { usesCurrentTime, fills, inserts, executed } = analysis;
  return status !== "T" && (usesCurrentTime || fills.length + inserts.length + executed.length > 0);
}

/**
 * Whether the string leaves a transaction open that it has begun or repaired itself. In snapshot isolation each node
 * would otherwise take the snapshot of that transaction when it runs the string, and not in the session's turn.
 */
export function leavesBlockOpen(
  { multiStatement, controls }: StatementAnalysis,
  sql: string,
  status: PartsContext["status"],
): boolean {
  const last = controls.findLast(({ kind }) => kind !== "savepoint" && kind !== "release");
  if (!multiStatement || last === undefined || status === "T" || lexerSettings.test(sql))
    return false;
  return last.kind === "begin" || last.kind === "rollback_to" || ("chain" in last && last.chain);
}

/**
 * In a transaction block, each transaction control statement is a part. So are SET, LOCK and
 * similar statements, which must run before an internal query takes the snapshot. Outside a block,
 * a part extends through the next statement that begins or ends a transaction, since the preceding
 * statements belong to it.
 */
export function queryParts(sql: string, context: PartsContext): readonly QueryPart[] {
  // With standard_conforming_strings off, SQL with a backslash is never parsed or split.
  const statements = statementRanges(sql, true);
  const parts: { from: number; to: number }[] = [];
  let isInBlock = context.status !== "I";
  let isPartOpen = false;
  for (const statement of statements) {
    const { from, to, word } = statement;
    const text = sql.slice(from, to);
    const role = controlWords.has(word) ? roleOf(context.analyze(text)) : "work";
    const isTrailing = !isInBlock && statement === statements.at(-1) && role !== "begin";
    const joins: boolean = isPartOpen
      ? !isInBlock || role === "work"
      : isTrailing && dependsOnImplicitBlock(text, context.analyze(text));
    const previous = parts.at(-1);
    if (joins && previous !== undefined) previous.to = to;
    else parts.push({ from, to });
    isPartOpen = role === "work" || (role === "control" && !isInBlock);
    if (role === "begin" || role === "end") isInBlock = role === "begin";
  }
  return parts;
}

/** Whether a statement may change the defaults of a table, or which table a name means. */
const changesTables = ({ statement, ddlScope, nodeSettingScope }: StatementAnalysis): boolean =>
  ddlScope !== "nothing" || nodeSettingScope !== "nothing" || statement.kind === "set";

const mayInvalidateColumns = (analysis: StatementAnalysis): boolean =>
  analysis.multiStatement && mayUseDefaults(analysis) && changesTables(analysis);

/**
 * Column defaults are looked up before an INSERT is sent. So a query without transaction control is
 * split where INSERT or EXECUTE follows DDL or SET. The parts must run in one block.
 */
export function splitAfterDdl(
  sql: string,
  whole: QueryPart,
  analyze: PartsContext["analyze"],
): readonly QueryPart[] {
  const text = sql.slice(whole.from, whole.to);
  const analysis = analyze(text);
  if (
    !mayInvalidateColumns(analysis) ||
    analysis.blockBehavior !== "transactional" ||
    lexerSettings.test(text)
  )
    return [whole];
  const starts = [whole.from];
  let isOutdated = false;
  for (const { from, to } of statementRanges(text, true)) {
    const statement = analyze(text.slice(from, to));
    if (isOutdated && mayUseDefaults(statement)) {
      starts.push(whole.from + from);
      isOutdated = false;
    }
    isOutdated ||= changesTables(statement);
  }
  return starts.map((from, i) => ({ from, to: starts[i + 1] ?? whole.to, isInBlock: true }));
}

/** Whether the first statements of a query string may have to run before its transaction has a snapshot. */
export const mayPrecedeSnapshot = (
  { statement, blockBehavior }: StatementAnalysis,
  status: PartsContext["status"],
): boolean =>
  (statement.kind === "set" || precedesSnapshot(statement)) &&
  (status === "T" || (status === "I" && blockBehavior === "transactional"));

/**
 * A preceding internal query would take the snapshot, making a leading SET TRANSACTION fail and
 * LOCK wait with a stale snapshot. So each statement up to the last of these is a part, followed by
 * the remainder.
 */
export function partsBeforeSnapshot(sql: string, context: PartsContext): readonly QueryPart[] {
  const statements = statementRanges(sql, true);
  let count = 0;
  for (const [index, { from, to, word }] of statements.entries()) {
    const text = sql.slice(from, to);
    if ((word !== "set" && word !== "lock") || lexerSettings.test(text)) break;
    const { statement, reason } = context.analyze(text);
    if (reason === "snapshot_setting") break; // only the main node knows that snapshot
    const setsTransaction = statement.kind === "set" && statement.name.startsWith("transaction");
    if (setsTransaction || word === "lock") count = index + 1;
  }
  const parts = statements.slice(0, count + 1);
  return parts.map(({ from, to }, index) => ({ from, to: index < count ? to : sql.length }));
}

const controlWords: ReadonlySet<string> = new Set([
  ...["begin", "start", "commit", "end", "rollback", "abort"],
  ...["prepare", "savepoint", "release", "set", "lock"],
  ...["show", "listen", "unlisten", "notify"],
]);

/** `control`: forms a separate part in a block and leaves the block open. */
function roleOf({ statement }: StatementAnalysis): "begin" | "end" | "control" | "work" {
  if (statement.kind === "set" || precedesSnapshot(statement)) return "control";
  if (statement.kind !== "transaction") return "work";
  if (isBegin(statement)) return "begin";
  const { control } = statement;
  if (control.kind === "two_phase") return control.step === "prepare" ? "end" : "work";
  return transactionEndOf(statement) === "none" || isChained(statement) ? "control" : "end";
}

/**
 * Whether the statement behaves differently alone than in an implicit transaction block. VACUUM
 * fails only inside one; outside, LOCK fails and SET LOCAL warns.
 */
function dependsOnImplicitBlock(text: string, { blockBehavior }: StatementAnalysis): boolean {
  if (blockBehavior === "refused") return true;
  const tokens = new TokenizedSql(text);
  const second = tokens.word(tokens.is(1, "session") ? 2 : 1);
  if (tokens.is(0, "reset")) return second === "transaction" || second === "transaction_isolation";
  return tokens.is(0, "set") && ["local", "transaction", "constraints"].includes(second);
}
