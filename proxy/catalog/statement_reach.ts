/** Determines which stored code a client's statement may reach. Runs for each statement. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { type CodeEffect, type CodeEffects, worseOf } from "./code_effects.ts";

export function effectOfStatement(
  { calls, reads, writes, ofDomains }: CodeEffects,
  analysis: StatementAnalysis,
): CodeEffect | undefined {
  let effect: CodeEffect | undefined;
  for (const { name } of analysis.userFunctions) effect = worseOf(effect, calls.of(name));
  if (reads.worst !== undefined && mayUseTables(analysis)) {
    if (!listsAllTables(analysis)) effect = worseOf(effect, reads.worst);
    for (const { name } of analysis.readTables) effect = worseOf(effect, reads.of(name));
    for (const { name } of analysis.writtenTables) effect = worseOf(effect, reads.of(name));
  }
  if (!mayWrite(analysis)) return effect;
  if (!listsAllWrites(analysis)) effect = worseOf(effect, writes.worst);
  for (const name of analysis.changedTables) effect = worseOf(effect, writes.of(name));
  return worseOf(effect, ofDomains);
}

export const isDoBlock = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "other" && statement.tag === "DoStmt";

const mayWrite = ({ statement: { kind }, changedTables, executed }: StatementAnalysis): boolean =>
  kind === "write" || kind === "copy" || executed.length > 0 || changedTables.length > 0;

export function mayUseTables(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, onlySettings, readTables } = analysis;
  if (multiStatement) return !onlySettings;
  return (
    readTables.length > 0 ||
    mayWrite(analysis) ||
    statement.kind === "other" ||
    statement.kind === "explain"
  );
}

/** The analysis omits tables of later statements, cursors, EXECUTE, COPY TO and TRUNCATE CASCADE. */
export function listsAllTables(analysis: StatementAnalysis): boolean {
  const { statement, isAnalysed, multiStatement, executed } = analysis;
  if (!isAnalysed || multiStatement || executed.length > 0) return false;
  if (statement.kind === "copy") return statement.fromClient;
  return statement.kind === "select" || statement.kind === "write";
}

/** `changedTables` also covers later statements, except for EXECUTE and TRUNCATE CASCADE. */
function listsAllWrites(analysis: StatementAnalysis): boolean {
  const { isAnalysed, multiStatement, executed, locksExclusively } = analysis;
  if (!multiStatement) return listsAllTables(analysis);
  return isAnalysed && executed.length === 0 && !locksExclusively;
}
