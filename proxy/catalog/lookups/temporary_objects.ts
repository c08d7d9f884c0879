/** What a session knows about its temporary objects. */

import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import type { TableColumns } from "../../../core/sql/rewrite/table_columns.ts";
import { discardsAll } from "../../../core/sql/syntax/statement.ts";
import type { TemporaryLookups } from "../../routing/catalog_lookups.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";
import type { CatalogAccess } from "./catalog_access.ts";
import { AS_BEFORE, NO_TEMPORARIES, PRESENT, SOME_TEMPORARIES } from "./catalog_sql.ts";

export class TemporaryObjects implements TemporaryLookups {
  readonly #access: CatalogAccess;
  readonly #sizeMax: number;
  /** False as long as this session cannot have created a temporary table. Then no query is needed. */
  arePossible = true;
  /** With a shared pool, this rules out temporary objects without a query. */
  pooledState: { readonly mayHaveTemporaries?: boolean } | undefined;
  /** The last statement affecting temporary tables was DISCARD ALL, which may still be pending. */
  #isDiscarding = false;
  /**
   * `none`: the server found no temporary objects, and none can have been created since. `some`:
   * each name must be looked up.
   */
  #found: "unknown" | "none" | "some" = "unknown";
  #hasAny: boolean | undefined;
  #names: GenerationalCache<boolean> | undefined;
  /** Holds all names of the current routing decision, even if the cache is small. */
  #decisionNames: Map<string, boolean> | undefined;
  #columns: GenerationalCache<TableColumns> | undefined;
  /** The tables that this session has created. */
  #created: Set<string> | undefined;

  constructor(access: CatalogAccess, sizeMax: number) {
    this.#access = access;
    this.#sizeMax = sizeMax;
  }

  has(name: string): boolean | undefined {
    if (!this.#mayExist) return false;
    const cached = this.#decisionNames?.get(name) ?? this.#names?.get(name);
    if (cached !== undefined || this.#found !== "none") return cached ?? this.#assumed;
    this.#cache(name, false);
    return false;
  }

  hasAny(): boolean | undefined {
    return this.#mayExist ? (this.#hasAny ?? this.#assumed) : false;
  }

  get #mayExist(): boolean {
    return this.arePossible && this.pooledState?.mayHaveTemporaries !== false;
  }

  /** Without catalog access, assume that any name may be temporary. */
  get #assumed(): true | undefined {
    return this.#access.lacksRelations || undefined;
  }

  /** Whether a lookup has found a temporary relation of this name. */
  isConfirmed(name: string): boolean {
    return this.#names?.get(name) === true;
  }

  /** Whether a check for any temporary objects can no longer save the lookup of a name. */
  get needsLookupByName(): boolean {
    return this.#found === "some";
  }

  /** If the quick check finds temporary objects, the name needs a second lookup. */
  recordName(name: string, code: string): void {
    if (code === NO_TEMPORARIES) this.#found = "none";
    if (code === SOME_TEMPORARIES) this.#found = "some";
    if (code === SOME_TEMPORARIES || (code === AS_BEFORE && this.#found === "some")) return;
    this.#cache(name, code === PRESENT);
    this.#decisionNames ??= new Map();
    this.#decisionNames.set(name, code === PRESENT);
  }

  recordAny(code: string): void {
    this.#hasAny = code === PRESENT;
  }

  #cache(name: string, exists: boolean): void {
    this.#names ??= new GenerationalCache({ countMax: this.#sizeMax });
    this.#names.set(name, exists);
  }

  columnsOf(key: string): TableColumns | undefined {
    return this.#columns?.get(key);
  }

  recordColumns(key: string, table: TableColumns): void {
    this.#columns ??= new GenerationalCache({ countMax: this.#sizeMax });
    this.#columns.set(key, table);
  }

  endDecision(): void {
    this.#decisionNames = undefined;
  }

  /** A statement is sent that may create a temporary table, or that drops them all. */
  recordChange(change: "created" | "discarded"): void {
    this.#isDiscarding = change === "discarded";
    if (change === "created") this.arePossible = true;
    if (change === "discarded") this.#found = "unknown";
    else this.recheck();
  }

  /** Temporary objects may exist again, for example after a DROP is rolled back. */
  recheck(): void {
    if (this.#found === "none") this.#found = "unknown";
  }

  invalidate(): void {
    this.#names = undefined;
    this.#columns = undefined;
    this.#hasAny = undefined;
    this.recheck();
  }

  onSuccess({ statement, ddlScope, multiStatement, changedTables }: StatementAnalysis): void {
    if (statement.kind === "create_temp_table") this.#found = "some";
    if (this.#isDiscarding && discardsAll(statement)) this.arePossible = false;
    if (ddlScope !== "temporary" || multiStatement || statement.kind === "drop_table") return;
    for (const name of changedTables) {
      this.#created ??= new Set();
      // The DROP of an unknown name only causes an invalidation.
      if (this.#created.size >= this.#sizeMax) this.#created.clear();
      this.#created.add(name);
    }
  }

  /**
   * Whether the statement dropped only temporary tables. A name counts once, since the next DROP
   * would reach a permanent table that it had hidden.
   */
  takeDropped({ statement, multiStatement }: StatementAnalysis): boolean {
    if (statement.kind !== "drop_table" || multiStatement) return false;
    return statement.names.every((name) => this.#created?.delete(name));
  }
}
