/** Tracks the catalog entries that a session has used, so that a cached route expires with them. */

import type { ModelSource } from "../model_source.ts";
import type { CacheSettings, Entry } from "./database_metadata.ts";

export class UsedEntries {
  readonly #settings: CacheSettings;
  #firstExpiry = Number.POSITIVE_INFINITY;
  #source: ModelSource | undefined;

  constructor(settings: CacheSettings) {
    this.#settings = settings;
  }

  /** Returns the entry's value, unless it has expired. */
  use<T>(entry: Entry<T> | undefined): T | undefined {
    if (entry === undefined) return undefined;
    const { expiresAt } = entry;
    if (expiresAt !== Number.POSITIVE_INFINITY && this.#settings.clock() >= expiresAt)
      return undefined;
    if (expiresAt < this.#firstExpiry) this.#firstExpiry = expiresAt;
    return entry.value;
  }

  useSharedModel(source: ModelSource): void {
    const { expireMs, clock } = this.#settings;
    if (expireMs > 0) this.#firstExpiry = Math.min(this.#firstExpiry, clock() + expireMs);
    this.#source = source;
  }

  /** A route that depends on the session's own model must not be cached. */
  useOwnModel(): void {
    this.#firstExpiry = Number.NEGATIVE_INFINITY;
  }

  /** The earliest expiry of the entries used since the last call. */
  takeExpiry(): number {
    const first = this.#firstExpiry;
    this.#firstExpiry = Number.POSITIVE_INFINITY;
    return first;
  }

  /** The source of the shared model, if that was used since the last call. */
  takeSource(): ModelSource | undefined {
    const source = this.#source;
    this.#source = undefined;
    return source;
  }
}
