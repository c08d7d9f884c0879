/**
 * Tracks whether a session can read the catalogs. Without the privilege, any
 * query that names a catalog fails and aborts the client's transaction. So privileges are checked
 * first, once per database if PUBLIC has them.
 */

import {
  codeCatalogs,
  relationCatalogs,
} from "../../../core/reports/isolation/catalog_privileges.ts";
import { mayBeRole } from "../../../core/sql/analysis/setting_changes.ts";
import type { SettingChange } from "../../../core/sql/analysis/tree_scan.ts";
import type { DatabaseMetadata } from "./database_metadata.ts";

/**
 * In order: PUBLIC has access; the current role has; it lacks only pg_get_functiondef() or `codeCatalogs`;
 * it lacks one of `relationCatalogs`.
 */
export const accessCodes = {
  all: "@a",
  currentRole: "@o",
  withoutProc: "@d",
  withoutRelations: "@n",
} as const;

const areGranted = (role: string, catalogs: readonly string[]): string =>
  catalogs
    .map((catalog) => `pg_catalog.has_table_privilege(${role}, 'pg_catalog.${catalog}', 'SELECT')`)
    .join(" AND ");

const readsFunctions = (role: string): string =>
  `${areGranted(role, codeCatalogs)} AND pg_catalog.has_function_privilege(${role}, 'pg_catalog.pg_get_functiondef(pg_catalog.oid)', 'EXECUTE')`;

export const catalogAccessSql =
  `CASE WHEN ${readsFunctions("'public'")} AND ${areGranted("'public'", relationCatalogs)} THEN '${accessCodes.all}' ` +
  `WHEN NOT (${areGranted("CURRENT_USER", relationCatalogs)}) THEN '${accessCodes.withoutRelations}' ` +
  `WHEN ${readsFunctions("CURRENT_USER")} THEN '${accessCodes.currentRole}' ELSE '${accessCodes.withoutProc}' END`;

export class CatalogAccess {
  readonly #database: DatabaseMetadata;
  /** One of `accessCodes`, for the current role. */
  #roleAccess: string | undefined;
  /** The transaction has changed the role, which its end may undo. */
  #hasChangedRole = false;
  /** A catalog query has failed recently, so the session sends none. */
  isSuspended = false;

  constructor(database: DatabaseMetadata) {
    this.#database = database;
  }

  /** Undefined if `catalogAccessSql` must run first. */
  get isGranted(): boolean | undefined {
    if (this.isSuspended) return false;
    if (this.#database.catalogsArePublic) return true;
    return this.#roleAccess === undefined
      ? undefined
      : this.#roleAccess === accessCodes.currentRole;
  }

  /** Whether the relation catalogs are known to be unreadable. */
  get lacksRelations(): boolean {
    if (this.isSuspended) return true;
    return this.#roleAccess === accessCodes.withoutRelations && !this.#database.catalogsArePublic;
  }

  /** Returns false if the code is not a `catalogAccessSql` result. */
  record(code: string | null | undefined): boolean {
    if (!code?.startsWith("@")) return false;
    this.#database.catalogsArePublic = code === accessCodes.all;
    if (code !== accessCodes.all) this.#roleAccess = code;
    return true;
  }

  /** A new role may have different privileges. */
  onSettingChanges(changes: readonly SettingChange[]): void {
    if (!changes.some(mayBeRole)) return;
    this.#roleAccess = undefined;
    this.#hasChangedRole = true;
  }

  transactionEnded(): void {
    if (this.#hasChangedRole) this.#roleAccess = undefined;
    this.#hasChangedRole = false;
  }

  /** Call after a failed lookup: the privilege may have been revoked or the role changed. */
  invalidate(): void {
    this.#database.catalogsArePublic = false;
    this.#roleAccess = undefined;
  }
}
