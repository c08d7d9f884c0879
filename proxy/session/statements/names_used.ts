/**
 * Finds names of prepared statements that a text may execute, make or remove. When the text is a single
 * statement of this kind, the facts have the name. In any other text each word may be a name. The text is
 * read only once, however many statements the session has prepared.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { namesIn } from "../../../core/sql/prepared_facts.ts";
import { mayHoldSeveral, mayUseNames } from "../effects.ts";

const none: readonly never[] = [];

export function namesUsed(facts: StatementFacts, sql: string): Iterable<string> {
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

/**
 * Whether a text that may use this name can only remove its statement, or fail as the name is taken. That statement is not
 * prepared again for it, which could fail for reasons of its own.
 */
export function needsOnlyName(facts: StatementFacts, name: string): boolean {
  const { statement, multiStatement, deallocates, prepares, executesFirst } = facts;
  if (!multiStatement) return statement.kind === "prepare" || statement.kind === "deallocate";
  if (executesFirst.includes(name)) return false;
  return deallocates.length > 0 || prepares.some((each) => each.name === name);
}
