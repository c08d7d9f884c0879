/**
 * Finds names of prepared statements that a text may execute, make or remove. When the text is a single
 * statement of this kind, the facts have the name. In any other text each word may be a name. The text is
 * read only once, however many statements the session has prepared.
 */

import type { StatementFacts } from "../../../core/sql/analysis/facts.ts";
import { namesIn } from "../../../core/sql/analysis/prepared_facts.ts";
import { mayHoldSeveral, mayUseNames } from "../protocol/effects.ts";
import type { StatementText } from "./statement_ahead.ts";

const none: readonly never[] = [];

/**
 * `name`: the text can only remove the statement, or fail as the name is taken. pgpool then only reserves the name,
 * since the statement may have become invalid.
 */
export type Use = "statement" | "name";

/**
 * What a text needs of each name, in an order in which a statement comes before those that execute it. `executed`: the
 * statements of Parse that the text runs, each by the one before it.
 */
export function namesUsed(
  text: StatementText,
  executed: readonly StatementText[],
): ReadonlyMap<string, Use> {
  const uses = new Map<string, Use>();
  for (const { facts, sql } of [text, ...executed].reverse()) {
    for (const name of possibleNames(facts, sql))
      if (uses.get(name) !== "statement") uses.set(name, useOf(facts, name));
  }
  return uses;
}

function possibleNames(facts: StatementFacts, sql: string): Iterable<string> {
  if (!mayUseNames(facts, sql)) return none;
  if (mayHoldSeveral(facts)) return namesIn(sql);
  const { statement, executes } = facts;
  switch (statement.kind) {
    case "execute":
    case "deallocate":
    case "prepare":
      return statement.name === undefined ? none : [statement.name];
    default:
      return executes === undefined ? namesIn(sql) : [executes.name];
  }
}

function useOf(facts: StatementFacts, name: string): Use {
  const { statement, multiStatement, deallocates, prepares, executesFirst, runs } = facts;
  if (!multiStatement)
    return statement.kind === "prepare" || statement.kind === "deallocate" ? "name" : "statement";
  if (executesFirst.includes(name)) return "statement";
  if (facts.changesFirst.some((each) => each === name || each === "")) return "name";
  // The code of a function may execute any statement.
  if (runs.length > 0) return "statement";
  const changes = deallocates.length > 0 || prepares.some((each) => each.name === name);
  return changes ? "name" : "statement";
}
