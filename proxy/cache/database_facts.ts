/** Per-database entries of the relation cache. */

import type { ColumnsAnswer, TableColumns } from "../../core/sql/rewrite/table_columns.ts";
import type { FunctionAnswer, RelationAnswer } from "../routing/catalog_lookups.ts";
import { TwoGenerations } from "../util/two_generations.ts";

/** Bounds the GIDs left over when prepared transactions end on another engine. */
const HARMLESS_MAX = 4096;

export type Entry<T> = { readonly value: T; readonly expiresAt: number };

/** `generation` is incremented on each invalidation. */
export class DatabaseFacts {
  readonly relations: TwoGenerations<Entry<RelationAnswer>>;
  readonly functions: TwoGenerations<Entry<FunctionAnswer>>;
  readonly columns: TwoGenerations<Entry<TableColumns>>;
  /**
   * Columns that are valid only while a server confirms their version (core/sql/rewrite/table_version.ts), by the table's key with
   * that version. An entry under the key without a version shows that some version of the table is known.
   */
  readonly versions: TwoGenerations<Entry<ColumnsAnswer>>;
  /** Functions that ran before their source was looked up. They may be uncommitted, so this survives invalidation. */
  readonly uncheckedCalls: TwoGenerations<true>;
  readonly name: string;
  generation = 0;
  /** PUBLIC can read the catalogs in catalog_access.ts. Survives invalidation. */
  allReadCatalogs = false;
  /** Whether the main node checks deferred keys before commit (deferred_keys.ts). */
  hasDeferredKeys: Entry<boolean> | undefined;
  /**
   * Prepared transactions that ran no DDL. Cleared on invalidation, since a DDL transaction on
   * another engine may have reused a GID.
   */
  #harmless: Set<string> | undefined;

  constructor(name: string, sizeMax: number) {
    this.name = name;
    this.relations = new TwoGenerations({ countMax: sizeMax });
    this.functions = new TwoGenerations({ countMax: sizeMax });
    this.uncheckedCalls = new TwoGenerations({ countMax: sizeMax });
    this.columns = new TwoGenerations({ countMax: sizeMax });
    this.versions = new TwoGenerations({ countMax: 2 * sizeMax });
  }

  invalidate(): void {
    this.generation++;
    this.#clear();
  }

  /** Clears a session's private entries if the shared ones were invalidated. */
  follow(generation: number): void {
    if (this.generation === generation) return;
    this.generation = generation;
    this.#clear();
  }

  noteHarmless(gid: string): void {
    this.#harmless ??= new Set();
    if (this.#harmless.size >= HARMLESS_MAX) this.#harmless.clear();
    this.#harmless.add(gid);
  }

  /** Call when the prepared transaction ends. Returns whether it is known to be free of DDL. */
  takeHarmless(gid: string): boolean {
    return this.#harmless?.delete(gid) === true;
  }

  /** Runs an invalidation that is unrelated to other prepared transactions. */
  keepingHarmless(task: () => void): void {
    const harmless = this.#harmless;
    task();
    this.#harmless = harmless;
  }

  #clear(): void {
    this.#harmless = undefined;
    this.hasDeferredKeys = undefined;
    this.relations.clear();
    this.functions.clear();
    this.columns.clear();
    this.versions.clear();
  }
}
