/**
 * Tracks whether a session can read pg_proc and the relation catalogs. Without the privilege, any
 * query that names a catalog fails and aborts the client's transaction. So privileges are checked
 * first, once per database if PUBLIC has them.
 */
import { mayBeRole } from "../../core/sql/analysis/setting_changes.ts";
import type { SettingChange } from "../../core/sql/analysis/tree_findings.ts";
import type { DatabaseFacts } from "./database_facts.ts";

/**
 * In order: PUBLIC has access; the current role has; it lacks only pg_proc or pg_get_functiondef();
 * it lacks one of `relationCatalogs`.
 */
export const accessAnswers = {
  all: "@a",
  own: "@o",
  withoutProc: "@d",
  withoutRelations: "@n",
} as const;

/** Function lookups need these too. */
const relationCatalogs = ["pg_class", "pg_namespace", "pg_depend", "pg_rewrite", "pg_inherits"];

const areGranted = (role: string, catalogs: readonly string[]): string =>
  catalogs
    .map((catalog) => `pg_catalog.has_table_privilege(${role}, 'pg_catalog.${catalog}', 'SELECT')`)
    .join(" AND ");

const readsFunctions = (role: string): string =>
  `${areGranted(role, ["pg_proc"])} AND pg_catalog.has_function_privilege(${role}, 'pg_catalog.pg_get_functiondef(pg_catalog.oid)', 'EXECUTE')`;

export const catalogAccessSql =
  `CASE WHEN ${readsFunctions("'public'")} AND ${areGranted("'public'", relationCatalogs)} THEN '${accessAnswers.all}' ` +
  `WHEN NOT (${areGranted("CURRENT_USER", relationCatalogs)}) THEN '${accessAnswers.withoutRelations}' ` +
  `WHEN ${readsFunctions("CURRENT_USER")} THEN '${accessAnswers.own}' ELSE '${accessAnswers.withoutProc}' END`;

export class CatalogAccess {
  readonly #database: DatabaseFacts;
  /** One of `accessCodes`, for the current role. */
  #own: string | undefined;
  /** The transaction has changed the role, which its end may undo. */
  #hasChangedRole = false;
  /** A catalog query has failed recently, so the session sends none. */
  isSuspended = false;

  constructor(database: DatabaseFacts) {
    this.#database = database;
  }

  /** Undefined if `catalogAccessSql` must run first. */
  get isGranted(): boolean | undefined {
    if (this.isSuspended) return false;
    if (this.#database.allReadCatalogs) return true;
    return this.#own === undefined ? undefined : this.#own === accessAnswers.own;
  }

  /** Whether relation lookups are known to be unavailable. */
  get lacksRelations(): boolean {
    if (this.isSuspended) return true;
    return this.#own === accessAnswers.withoutRelations && !this.#database.allReadCatalogs;
  }

  /** Returns false if the code is not a `catalogAccessSql` result. */
  note(code: string | null | undefined): boolean {
    if (!code?.startsWith("@")) return false;
    this.#database.allReadCatalogs = code === accessAnswers.all;
    if (code !== accessAnswers.all) this.#own = code;
    return true;
  }

  /** A new role may have different privileges. */
  noteChanges(changes: readonly SettingChange[]): void {
    if (!changes.some(mayBeRole)) return;
    this.#own = undefined;
    this.#hasChangedRole = true;
  }

  transactionEnded(): void {
    if (this.#hasChangedRole) this.#own = undefined;
    this.#hasChangedRole = false;
  }

  /** Call after a failed lookup: the privilege may have been revoked or the role changed. */
  doubt(): void {
    this.#database.allReadCatalogs = false;
    this.#own = undefined;
  }
}
