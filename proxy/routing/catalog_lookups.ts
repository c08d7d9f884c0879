/** What routing knows about the catalogs. A miss makes the session run a lookup and decide again. */

import type {
  FunctionName,
  RelationName,
  StatementAnalysis,
} from "../../core/sql/analysis/analyze.ts";
import type { Setting } from "../../core/sql/analysis/code/findings.ts";
import type { TableColumns } from "../../core/sql/rewrite/table_columns.ts";
import type { WrittenTable } from "../../core/sql/rewrite/written_table.ts";

export type RelationInfo = {
  /** Whether a relation of that name exists in pg_catalog, whatever schema the statement names, or a view of that name reads a system view. */
  readonly systemCatalog: boolean;
  /**
   * Whether a relation of this name is unlogged, in the given schema or in any. This includes its
   * partitions, and what a view reads.
   */
  readonly unlogged: boolean;
  /** Whether a sequence has this name, or a view of this name reads one. */
  readonly sequence: boolean;
  /** Whether its views call a volatile function, or its views or policies reach code that needs the primary. */
  readonly callsVolatile: boolean;
  /** Its views or policies may use the transaction's start time. */
  readonly mayUseTime?: true;
  /** The catalogs are unreadable or not yet read, so the relation may be anything. */
  readonly isUnreadable?: true;
};

/**
 * The effect of a function on the server's session: none; locks, cursors and the like; settings until the
 * end of the transaction, or of the session.
 */
export type FunctionSessionEffect = "nothing" | "objects" | "transaction_settings" | "settings";

export type FunctionInfo = {
  /** Whether it may write, itself or through other functions. */
  readonly volatile: boolean;
  readonly sessionEffect: FunctionSessionEffect;
  /** It may reset the role, or its dynamic SQL may change more settings than `sessionEffect` indicates. */
  readonly mayHideSettings?: true;
  /** It may change the role. */
  readonly maySetRole?: true;
  /** It may take a lock that standbys replay. */
  readonly mayLock?: true;
  /** It may create a temporary table, which shadows tables of the same name. */
  readonly mayCreateTemporary?: true;
  /** It may run DDL, which invalidates cached catalog entries. */
  readonly mayRunDdl?: true;
  /** It may use the transaction's start time. */
  readonly mayUseTime?: true;
};

/** Every method returns undefined on a cache miss; the caller must then query the catalogs. */
export interface CatalogLookups {
  relation(name: RelationName): RelationInfo | undefined;
  readonly temporaries: TemporaryLookups;
  readonly columns: ColumnLookups;
  /** Combined info for all functions of this name, in the given schema or in any. */
  function(name: FunctionName): FunctionInfo | undefined;
  /**
   * The functions that may need the primary, and that the statement runs without naming them in a call:
   * as `row.f`, or through an operator, cast or domain. Complete once its other names are looked up.
   */
  indirectCalls(analysis: StatementAnalysis): readonly FunctionName[] | undefined;
  /** Whether a function that runs in those ways may use the transaction's start time. Never misses. */
  usesTimeIndirectly(analysis: StatementAnalysis): boolean;
  /** The custom settings that it may read through stored code. Never misses. */
  settingsReadBy(analysis: StatementAnalysis): readonly Setting[];
}

/** These differ for each session. */
export interface TemporaryLookups {
  /** Whether a temporary relation has this name. */
  has(name: string): boolean | undefined;
  /** Whether the session has any temporary objects. */
  hasAny(): boolean | undefined;
}

export interface ColumnLookups {
  /** The columns of a table, for native replication; `noTable` when it does not exist. */
  of(name: RelationName): TableColumns | undefined;
}

export type CatalogLookup =
  /** The first three need an up-to-date model of the database. */
  | { readonly kind: "model" }
  | { readonly kind: "relation"; readonly relation: RelationName }
  | { readonly kind: "function"; readonly function: FunctionName }
  | { readonly kind: "temporary"; readonly name: string }
  | { readonly kind: "any_temporary" }
  | { readonly kind: "columns"; readonly relation: WrittenTable }
  /** The current transaction's isolation level and, if reported, its read-only flag. */
  | { readonly kind: "isolation" };

export type CacheLookup =
  /** The user and the settings of the session, on the node for the read. */
  | { readonly kind: "settings" }
  /** The end of the primary's WAL, or the replay position of a standby. PostgreSQL 10 and later. */
  | { readonly kind: "position" }
  | { readonly kind: "replayed" }
  /** Which of these server processes still exist; null for none. */
  | { readonly kind: "processes"; readonly pids: readonly number[] };
