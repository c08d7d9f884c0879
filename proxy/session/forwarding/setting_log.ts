/**
 * Keeps the SET and RESET statements of a session whose effects still last, so that a new connection can get the same
 * settings. When it cannot tell whether one was committed, that setting is unknown until it is set again.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { ALL_SETTINGS, type SettingStatement } from "../../../core/sql/setting_statements.ts";
import { endOf, undoesPart } from "../../../core/sql/transaction_end.ts";
import { mayCommitByItself } from "../transaction_ends.ts";

/** By their keys, in the order in which they have run last. */
type Statements = Map<string, SettingStatement>;

/** The most statements in one list. */
const STATEMENTS_MAX = 200;
/** Stands for the statements beyond that limit. */
const tooMany: SettingStatement = { key: "too many", survivesResetAll: true, sql: undefined };

export class SettingLog {
  readonly #committed: Statements = new Map();
  /** Those of the open transaction. */
  readonly #open: Statements = new Map();

  /** A query string that makes all settings. Undefined when one is unknown. */
  get sql(): string | undefined {
    const texts = [...this.#committed.values()].map(({ sql }) => sql);
    if (this.#open.size > 0 || texts.includes(undefined)) return undefined;
    return texts.join("\n;"); // a statement may end with a comment
  }

  /** A text of the client has succeeded. */
  noteDone(facts: StatementFacts): void {
    if (this.#open.size > 0) this.#followEnd(facts);
    for (const statement of facts.settingStatements) add(this.#open, statement);
  }

  #followEnd(facts: StatementFacts): void {
    const { statement, endsWithin, savepointsWithin } = facts;
    const end = endOf(statement);
    const mayEndInPart = endsWithin || savepointsWithin !== "none" || undoesPart(statement);
    if (mayEndInPart || end === "two_phase" || mayCommitByItself(facts)) this.doubt();
    else if (end === "commit") this.commit();
    else if (end === "rollback") this.#open.clear();
  }

  /** The transaction has ended without an error. */
  commit(): void {
    for (const statement of this.#open.values()) add(this.#committed, statement);
    this.#open.clear();
  }

  /** The statements of the open transaction may have been undone. */
  doubt(): void {
    for (const statement of this.#open.values())
      add(this.#committed, { ...statement, sql: undefined });
    this.#open.clear();
  }

  clear(): void {
    this.#committed.clear();
    this.#open.clear();
  }
}

function add(statements: Statements, added: SettingStatement): void {
  if (added.key === ALL_SETTINGS)
    for (const [key, each] of statements) if (!each.survivesResetAll) statements.delete(key);
  statements.delete(added.key);
  const kept = statements.size < STATEMENTS_MAX ? added : tooMany;
  statements.set(kept.key, kept);
}
