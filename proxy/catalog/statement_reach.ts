/** Determines which stored code a client's statement may reach. Runs for each statement. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { type CodeEffect, type CodeEffects, worseOf } from "./code_effects.ts";
import { DDL } from "./code_nodes.ts";
import { IMPLICIT } from "./indirect_calls.ts";

export function effectOfStatement(
  { calls, reads, writes, mentions }: CodeEffects,
  analysis: StatementAnalysis,
): CodeEffect | undefined {
  let effect: CodeEffect | undefined;
  for (const { name } of analysis.userFunctions) effect = worseOf(effect, calls.of(name));
  if (calls.worst !== undefined && mayBeDdl(analysis)) effect = worseOf(effect, calls.of(DDL));
  if (mentions.worst !== undefined) {
    const isComplete = analysis.isAnalysed && analysis.executed.length === 0;
    effect = worseOf(effect, isComplete ? mentions.of(IMPLICIT) : mentions.worst);
    for (const name of analysis.mentions) effect = worseOf(effect, mentions.of(name));
  }
  if (reads.worst !== undefined && mayUseTables(analysis)) {
    const { usedTables } = analysis;
    if (usedTables === undefined) effect = worseOf(effect, reads.worst);
    else for (const { name } of usedTables) effect = worseOf(effect, reads.of(name));
  }
  if (!mayWrite(analysis)) return effect;
  if (!listsAllWrites(analysis)) effect = worseOf(effect, writes.worst);
  for (const name of analysis.changedTables) effect = worseOf(effect, writes.of(name));
  return effect;
}

const commonOperator = /^(?:[-+*/%=<>]|[<>]=|<>|\|\||::)$/;
export const mayBeUserDefined = (mention: string): boolean => !commonOperator.test(mention);

/** Other statements, such as the `SELECT 1` of a health check, cause no read of the catalogs. */
export const usesCatalog = (analysis: StatementAnalysis): boolean =>
  analysis.userFunctions.length > 0 ||
  mayUseTables(analysis) ||
  analysis.mentions.some(mayBeUserDefined);

/** Whether the SQL itself may fire an event trigger. */
export function mayBeDdl(analysis: StatementAnalysis): boolean {
  const { statement, counter, ddlScope, multiStatement, usedTables } = analysis;
  if (multiStatement && usedTables === undefined) return true;
  if (statement.kind === "discard") return false;
  if (statement.kind !== "other") return counter === "ddl" || ddlScope !== "nothing";
  return counter === "ddl" && statement.tag !== "TruncateStmt";
}

export const isDoBlock = ({ statement }: StatementAnalysis): boolean =>
  statement.kind === "other" && statement.tag === "DoStmt";

export const mayWrite = ({
  statement: { kind },
  changedTables,
  executed,
}: StatementAnalysis): boolean =>
  kind === "write" || kind === "copy" || executed.length > 0 || changedTables.length > 0;

function mayUseTables(analysis: StatementAnalysis): boolean {
  const { statement, multiStatement, onlySettings, readTables } = analysis;
  if (multiStatement) return !onlySettings;
  return (
    readTables.length > 0 ||
    mayWrite(analysis) ||
    statement.kind === "other" ||
    statement.kind === "explain"
  );
}

/** `changedTables` omits those of EXECUTE and TRUNCATE CASCADE. */
function listsAllWrites(analysis: StatementAnalysis): boolean {
  const { statement, isAnalysed, multiStatement, executed, locksExclusively } = analysis;
  if (!isAnalysed || executed.length > 0) return false;
  if (multiStatement) return !locksExclusively;
  if (statement.kind === "copy") return statement.fromClient;
  return statement.kind === "select" || statement.kind === "write";
}
