/**
 * The facts from the catalogs that routing needs. They come from the relation cache. Missing ones are read
 * on the session's own connection, since the object may not be committed yet.
 */

import type { FunctionName, RelationName } from "../../core/sql/analysis/facts.ts";
import type { TableColumns } from "../../core/sql/rewrite/table_columns.ts";
import type { WrittenTable } from "../../core/sql/rewrite/written_table.ts";

export type RelationAnswer = {
  /** Whether a relation of that name exists in pg_catalog, whatever schema the statement names, or a view of that name reads a system view. */
  readonly systemCatalog: boolean;
  /**
   * Whether a relation of this name is unlogged, in the given schema or in any. This includes its
   * partitions, and what a view reads.
   */
  readonly unlogged: boolean;
  /** Whether a sequence has this name, or a view of this name reads one. */
  readonly sequence: boolean;
  /** Whether it is a view that calls a volatile function, directly or through another view. */
  readonly callsVolatile: boolean;
  /** The user may not read the catalogs, so the relation may be anything. */
  readonly isUnreadable?: true;
};

/**
 * The effect of a function on the server's session: none; locks, cursors and the like; settings until the
 * end of the transaction, or of the session.
 */
export type FunctionLeaves = "nothing" | "objects" | "transaction_settings" | "settings";

export type FunctionAnswer = {
  /** Whether it may write, itself or through other functions. */
  readonly volatile: boolean;
  readonly leaves: FunctionLeaves;
  /** Its code has the word EXECUTE or RESET, so it may change more settings than `leaves` tells. */
  readonly mayHideSettings?: true;
  /** The role may be among its settings. */
  readonly maySetRole?: true;
  /** It may take a lock that standbys replay. */
  readonly mayLock?: true;
  /** It may create a temporary table, which hides other tables of its name. */
  readonly mayCreateTemporary?: true;
  /** It may run DDL, which invalidates cached catalog entries. */
  readonly mayRunDdl?: true;
};

/** All functions return undefined for an unknown fact, which must be read first. */
export interface CatalogLookups {
  relation(name: RelationName): RelationAnswer | undefined;
  /** Whether a temporary relation has this name. This is different for each session. */
  temporary(name: string): boolean | undefined;
  /** Whether the session has any temporary objects. */
  anyTemporary(): boolean | undefined;
  /** The columns of a table, for native replication; `noTable` when it does not exist. */
  columns(name: RelationName): TableColumns | undefined;
  /** The facts about all functions of this name, in the given schema or in any. */
  function(name: FunctionName): FunctionAnswer | undefined;
}

export type CatalogQuestion =
  | { readonly kind: "relation"; readonly relation: RelationName }
  | { readonly kind: "temporary"; readonly name: string }
  | { readonly kind: "any_temporary" }
  | { readonly kind: "function"; readonly function: FunctionName }
  | { readonly kind: "columns"; readonly relation: WrittenTable }
  /**
   * The isolation level of the present transaction, and whether it is read-only if the server tells that.
   */
  | { readonly kind: "isolation" };
