/** What the relation cache holds about one database. */

import type { ColumnsAnswer, TableColumns } from "../../core/sql/rewrite/table_columns.ts";
import type { FunctionAnswer, RelationAnswer } from "../routing/catalog_lookups.ts";
import { TwoGenerations } from "../util/two_generations.ts";

/** Limits the names of prepared transactions, which stay when the transactions end on another engine. */
const HARMLESS_MAX = 4096;

export type Entry<T> = { readonly value: T; readonly expiresAt: number };

/** The facts about one database. `generation` counts how often they were removed. */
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
  /** PUBLIC may read the catalogs of catalog_access.ts. This stays when the other facts are removed. */
  allReadCatalogs = false;
  /** Whether the main node checks deferred keys in front of a commit (deferred_keys.ts). */
  hasDeferredKeys: Entry<boolean> | undefined;
  /**
   * The names of prepared transactions that are known to have changed no definitions. They are removed with
   * the facts, since a transaction that does change some may have got such a name on another engine.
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

  /** For the facts of one session: removes them when the common ones were removed. */
  follow(generation: number): void {
    if (this.generation === generation) return;
    this.generation = generation;
    this.#clear();
  }

  /** A transaction that has changed no definitions was prepared under this name. */
  noteHarmless(gid: string): void {
    this.#harmless ??= new Set();
    if (this.#harmless.size >= HARMLESS_MAX) this.#harmless.clear();
    this.#harmless.add(gid);
  }

  /** The prepared transaction has ended. Returns whether it is known to have changed no definitions. */
  takeHarmless(gid: string): boolean {
    return this.#harmless?.delete(gid) === true;
  }

  /** Runs a task that removes the facts for a reason that tells nothing about other prepared transactions. */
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
