/**
 * Keeps the SET and RESET statements of a session whose effects still last, so that a new connection can get the same
 * settings. When it cannot tell whether one was committed, that setting is unknown until it is set again.
 */
import type { StatementFacts } from "../../../core/sql/facts.ts";
import { ALL_SETTINGS, type SettingStatement } from "../../../core/sql/setting_statements.ts";
import { discardsAll } from "../../../core/sql/statement.ts";
import { endOf, undoesPart } from "../../../core/sql/transaction_end.ts";
import { UTF8 } from "../../../core/wire/encodings.ts";
import { isForSession } from "../../routing/session_routing.ts";
import { isSavepoint } from "../effects.ts";
import { commitOf, mayCommitByItself } from "../transaction_ends.ts";

/** `needsPrimary`: a standby refuses the statement, or would refuse the reads behind it. */
type Entry = SettingStatement & { readonly needsPrimary?: boolean };
/** By their keys, in the order in which they have run last. */
type Entries = Map<string, Entry>;

/** The most statements in one list. */
const ENTRIES_MAX = 200;

const unknown = (key: string, survivesResetAll: boolean): Entry => ({
  key,
  survivesResetAll,
  sql: undefined,
});
const tooMany = unknown("too many", true);
const setByCode = unknown("code", false);
const roleSetByCode = unknown("role in code", true);

export class SettingLog {
  readonly #committed: Entries = new Map();
  /** Those of the open transaction. */
  readonly #open: Entries = new Map();
  /** Whether a SAVEPOINT has followed one of these, which may then outlive an error. */
  #hasSavepoint = false;

  /** The statements that make all settings, in UTF-8 and with standard strings. Undefined when one is unknown. */
  statementsFor(role: "primary" | "standby"): readonly string[] | undefined {
    const entries = [...this.#committed.values()];
    if (this.#open.size > 0 || entries.some(({ sql }) => sql === undefined)) return undefined;
    return entries
      .filter(({ needsPrimary }) => role === "primary" || !needsPrimary)
      .flatMap(({ sql }) => sql ?? []);
  }

  /** Whether a standby does not get all statements. */
  get needsPrimary(): boolean {
    return [...this.#committed.values()].some(({ needsPrimary }) => needsPrimary);
  }

  /** A text of the client has succeeded. `encoding` is the client's. */
  noteDone(facts: StatementFacts, inBlock: boolean, encoding: string): void {
    if (discardsAll(facts.statement)) {
      this.#committed.clear();
      this.#open.clear();
    }
    if (this.#open.size > 0) this.#followEnd(facts, inBlock);
    this.#hasSavepoint = this.#open.size > 0 && (this.#hasSavepoint || isSavepoint(facts));
    if (facts.setsHere === "session") add(this.#open, facts.hidesRole ? roleSetByCode : setByCode);
    for (const statement of facts.settingStatements) {
      const isReadable = encoding === UTF8 || !/[^\t-~]/.test(statement.sql ?? "");
      const sql = isReadable ? statement.sql : undefined;
      add(this.#open, { ...statement, sql, needsPrimary: !isForSession(facts) });
    }
  }

  #followEnd(facts: StatementFacts, inBlock: boolean): void {
    const { statement, endsWithin, savepointsWithin, isAnalysed } = facts;
    const end = endOf(statement);
    const mayEndInPart = endsWithin || savepointsWithin !== "none" || undoesPart(statement);
    const mayCommitUnseen = mayCommitByItself(facts) && (!inBlock || !isAnalysed);
    if (mayEndInPart || mayCommitUnseen || end === "two_phase") this.#doubt();
    else if (end === "commit") this.commit();
    else if (end === "rollback") this.#open.clear();
  }

  /** The transaction has ended without an error. */
  commit(): void {
    for (const entry of this.#open.values()) add(this.#committed, entry);
    this.#open.clear();
  }

  /** The transaction has failed. `facts` are those of the client's statement that has made it fail, if there is one. */
  noteFailure(facts: StatementFacts | undefined): void {
    const mayCommit = facts === undefined || commitOf(facts) === "may" || mayCommitByItself(facts);
    if (mayCommit || this.#hasSavepoint) this.#doubt();
    else this.#open.clear();
  }

  /** The statements of the open transaction may have been undone. */
  #doubt(): void {
    for (const entry of this.#open.values()) add(this.#committed, { ...entry, sql: undefined });
    this.#open.clear();
  }
}

function add(entries: Entries, added: Entry): void {
  if (added.key === ALL_SETTINGS)
    for (const [key, each] of entries) if (!each.survivesResetAll) entries.delete(key);
  entries.delete(added.key);
  const kept = entries.size < ENTRIES_MAX ? added : tooMany;
  entries.set(kept.key, kept);
}
