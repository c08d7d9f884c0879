/**
 * Finds names of prepared statements that a text may execute, make or remove. When the text is a single
 * statement of this kind, the facts have the name. In any other text each word may be a name. The text is
 * read only once, however many statements the session has prepared.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { asDecoded } from "../../../core/wire/encodings.ts";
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

/** A word, or an escape sequence in a string, which is not part of the next word. */
const wordPattern = /\\.|[\w$\x80-\uffff]+/gs;
/** A longer word, in characters, is not a name. PostgreSQL's names have at most 63 bytes. */
const NAME_LENGTH_MAX = 64;

/** An unquoted name matches in any case. A quoted name can have any characters. */
function namesIn(sql: string): ReadonlySet<string> {
  const names = new Set<string>();
  const add = (written: string) => {
    const name = asDecoded(written);
    if (name !== "" && name.length <= NAME_LENGTH_MAX) names.add(name);
  };
  for (const [word] of sql.matchAll(wordPattern)) {
    add(word);
    add(word.toLowerCase());
  }
  // Takes every text between two quotes, as pgpool does not know which quotes begin a name.
  for (const quote of ['"', "'"]) {
    for (const piece of sql.replaceAll(quote + quote, "\0").split(quote)) {
      add(piece.replaceAll("\0", quote));
    }
  }
  return names;
}
