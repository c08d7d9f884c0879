/**
 * Whether a session may read pg_proc. A query that names this catalog fails without that privilege, whichever branch it
 * takes, and so does the client's transaction. So the privilege is asked first, once for a database in which all users have it.
 */
import { mayBeRole } from "../../core/sql/setting_changes.ts";
import type { SettingChange } from "../../core/sql/tree_findings.ts";
import type { DatabaseFacts } from "./database_facts.ts";

export const procAnswers = { all: "@a", own: "@o", denied: "@d" } as const;

const isGranted = (role: string): string =>
  `pg_catalog.has_table_privilege(${role}, 'pg_catalog.pg_proc', 'SELECT')`;

export const procAccessSql =
  `CASE WHEN ${isGranted("'public'")} THEN '${procAnswers.all}' ` +
  `WHEN ${isGranted("CURRENT_USER")} THEN '${procAnswers.own}' ELSE '${procAnswers.denied}' END`;

export class ProcAccess {
  readonly #database: DatabaseFacts;
  #own: boolean | undefined;
  /** The transaction has changed the role, which its end may undo. */
  #hasChangedRole = false;

  constructor(database: DatabaseFacts) {
    this.#database = database;
  }

  /** Undefined when `procAccessSql` must be asked. */
  get isGranted(): boolean | undefined {
    return this.#database.allReadProc || this.#own;
  }

  /** Returns false when the code is no value of `procAccessSql`. */
  note(code: string | null | undefined): boolean {
    if (!code?.startsWith("@")) return false;
    this.#database.allReadProc = code === procAnswers.all;
    if (code !== procAnswers.all) this.#own = code === procAnswers.own;
    return true;
  }

  /** A statement has changed these settings. Another role may have other privileges. */
  noteChanges(changes: readonly SettingChange[]): void {
    if (!changes.some(mayBeRole)) return;
    this.#own = undefined;
    this.#hasChangedRole = true;
  }

  transactionEnded(): void {
    if (this.#hasChangedRole) this.#own = undefined;
    this.#hasChangedRole = false;
  }

  /** A question has failed, perhaps because the privilege was revoked or the role has changed. */
  doubt(): void {
    this.#database.allReadProc = false;
    this.#own = undefined;
  }
}
