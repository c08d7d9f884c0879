/** Per-database entries of the relation cache. */

import type { Clock } from "../../../core/base/ports.ts";
import type { ColumnsInfo, TableColumns } from "../../../core/sql/rewrite/table_columns.ts";
import { GenerationalCache } from "../../util/generational_cache.ts";

/** Bounds the GIDs left over when prepared transactions end on another engine. */
const DDL_FREE_GIDS_MAX = 4096;

export type Entry<T> = { readonly value: T; readonly expiresAt: number };

export interface CacheSettings {
  /** relcache_size */
  readonly sizeMax: number;
  /** relcache_expire; 0 for never. */
  readonly expireMs: number;
  readonly clock: Clock;
}

/** The entry expires after `ttlMs` or relcache_expire, whichever is earlier. 0 sets no limit. */
export function newEntry<T>(value: T, ttlMs: number, { expireMs, clock }: CacheSettings): Entry<T> {
  const ttl = ttlMs === 0 || expireMs === 0 ? ttlMs + expireMs : Math.min(ttlMs, expireMs);
  return { value, expiresAt: ttl === 0 ? Number.POSITIVE_INFINITY : clock() + ttl };
}

/** What the model of the database does not cover. `generation` follows that of its `DatabaseCatalog`. */
export class DatabaseMetadata {
  readonly columns: GenerationalCache<Entry<TableColumns>>;
  /**
   * Columns that are valid only while a server confirms their version (core/sql/rewrite/table_version.ts), by the table's key with
   * that version. An entry under the key without a version shows that some version of the table is known.
   */
  readonly versions: GenerationalCache<Entry<ColumnsInfo>>;
  readonly name: string;
  generation = 0;
  /** When a standby's error last caused an invalidation. */
  ddlSuspectedAt = Number.NEGATIVE_INFINITY;
  /** PUBLIC can read the catalogs in catalog_access.ts. Survives invalidation. */
  catalogsArePublic = false;
  /** Whether the main node checks deferred keys before commit (deferred_keys.ts). */
  hasDeferredKeys: Entry<boolean> | undefined;
  /**
   * Prepared transactions that ran no DDL. Cleared on invalidation, since a DDL transaction on
   * another engine may have reused a GID.
   */
  #ddlFreeGids: Set<string> | undefined;

  constructor(name: string, sizeMax: number) {
    this.name = name;
    this.columns = new GenerationalCache({ countMax: sizeMax });
    this.versions = new GenerationalCache({ countMax: 2 * sizeMax });
  }

  /** Clears the entries if they are from another generation. */
  syncGeneration(generation: number): void {
    if (this.generation === generation) return;
    this.generation = generation;
    this.#clear();
  }

  recordDdlFree(gid: string): void {
    this.#ddlFreeGids ??= new Set();
    if (this.#ddlFreeGids.size >= DDL_FREE_GIDS_MAX) this.#ddlFreeGids.clear();
    this.#ddlFreeGids.add(gid);
  }

  /** Call when the prepared transaction ends. Returns whether it is known to be free of DDL. */
  takeDdlFree(gid: string): boolean {
    return this.#ddlFreeGids?.delete(gid) === true;
  }

  /** Runs an invalidation that is unrelated to other prepared transactions. */
  preservingDdlFree(task: () => void): void {
    const gids = this.#ddlFreeGids;
    task();
    this.#ddlFreeGids = gids;
  }

  #clear(): void {
    this.#ddlFreeGids = undefined;
    this.hasDeferredKeys = undefined;
    this.columns.clear();
    this.versions.clear();
  }
}
