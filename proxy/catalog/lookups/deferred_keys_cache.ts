/** A session's access to the shared entry that says whether the database has deferred keys. */

import type { CatalogVisibility } from "./catalog_visibility.ts";
import { type CacheSettings, type DatabaseMetadata, newEntry } from "./database_metadata.ts";
import type { UsedEntries } from "./used_entries.ts";

type Parts = { readonly visibility: CatalogVisibility; readonly usedEntries: UsedEntries };

export class DeferredKeysCache {
  readonly #parts: Parts;
  readonly #settings: CacheSettings;
  readonly #shared: DatabaseMetadata;

  constructor(parts: Parts, settings: CacheSettings, shared: DatabaseMetadata) {
    this.#parts = parts;
    this.#settings = settings;
    this.#shared = shared;
  }

  /** Undefined if the main node must be queried. */
  get exist(): boolean | undefined {
    const { visibility, usedEntries } = this.#parts;
    return visibility.ranDdl ? undefined : usedEntries.use(this.#shared.hasDeferredKeys);
  }

  /** Records the main node's result. `generation` is from before the query. */
  record(hasKeys: boolean, generation: number, oldSnapshot: boolean): void {
    const { visibility } = this.#parts;
    visibility.onLookupResult(generation);
    if (visibility.mayHaveChanged(generation)) return;
    if (oldSnapshot && visibility.mayHaveConcurrentDdl) return;
    this.#shared.hasDeferredKeys = newEntry(hasKeys, 0, this.#settings);
  }
}
