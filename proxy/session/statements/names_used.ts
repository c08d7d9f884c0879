/**
 * Finds the prepared statement names that a query may execute, create or deallocate. For a single
 * such statement the analysis has the name; otherwise any word may be one. The SQL is scanned once,
 * however many statements are prepared.
 */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { namesIn } from "../../../core/sql/analysis/prepare_analysis.ts";
import { mayBeMultiStatement, mayUseNames } from "../../protocol/effects.ts";
import type { StatementText } from "../../protocol/statement_text.ts";

const none: readonly never[] = [];

/**
 * `name`: the query only deallocates the statement or fails on the duplicate name. pgpool then just
 * reserves the name, since the statement may have become invalid.
 */
export type Use = "statement" | "name";

/**
 * How a query uses each name, in dependency order. `executed`: the chain of protocol-level
 * statements that it executes.
 */
export function namesUsed(
  text: StatementText,
  executed: readonly StatementText[],
): ReadonlyMap<string, Use> {
  const uses = new Map<string, Use>();
  for (const { analysis, sql } of [text, ...executed].reverse()) {
    for (const name of possibleNames(analysis, sql))
      if (uses.get(name) !== "statement") uses.set(name, useOf(analysis, name));
  }
  return uses;
}

function possibleNames(analysis: StatementAnalysis, sql: string): Iterable<string> {
  if (!mayUseNames(analysis, sql)) return none;
  if (mayBeMultiStatement(analysis)) return namesIn(sql);
  const { statement, executes } = analysis;
  switch (statement.kind) {
    case "execute":
    case "deallocate":
    case "prepare":
      return statement.name === undefined ? none : [statement.name];
    default:
      return executes === undefined ? namesIn(sql) : [executes.name];
  }
}

function useOf(analysis: StatementAnalysis, name: string): Use {
  const { statement, multiStatement, deallocates, prepares, executesFirst, userFunctions } =
    analysis;
  if (!multiStatement)
    return statement.kind === "prepare" || statement.kind === "deallocate" ? "name" : "statement";
  if (executesFirst.includes(name)) return "statement";
  if (analysis.changesFirst.some((each) => each === name || each === "")) return "name";
  // The code of a function may execute any statement.
  if (userFunctions.length > 0) return "statement";
  const changes = deallocates.length > 0 || prepares.some((each) => each.name === name);
  return changes ? "name" : "statement";
}
