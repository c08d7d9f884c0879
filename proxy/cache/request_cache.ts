/**
 * Indexes cached results by raw request bytes, so that a repeated request needs one lookup and no
 * decoding. Several requests may map to one result. Requests that do not fit fall back to lookup by
 * query string.
 */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { areEqual } from "../../core/wire/compare.ts";
import type { CachedResult } from "./result_store.ts";

export type CachedRequest = {
  /** A Query, or all messages for one statement, from its Parse or Bind to its Sync. */
  readonly bytes: Uint8Array;
  readonly sql: string;
  readonly analysis: StatementAnalysis;
  /** The name in the Bind; undefined for a Query. */
  readonly name: string | undefined;
  /** The statement that the name referred to (`Prepared.identity`). */
  readonly identity: string;
  readonly result: CachedResult;
};

/** In bytes. Longer requests gain little. */
const SIZE_MAX = 512;
/** A power of 2. */
const BUCKETS = 8192;

export class RequestCache {
  /** Direct-mapped: a collision evicts the previous entry. */
  #buckets: (CachedRequest | undefined)[] | undefined;

  find(bytes: Uint8Array): CachedRequest | undefined {
    if (this.#buckets === undefined || bytes.length > SIZE_MAX) return undefined;
    const cached = this.#buckets[bucketOf(bytes)];
    return cached !== undefined && areEqual(cached.bytes, bytes) ? cached : undefined;
  }

  /** Copies `bytes`. */
  add(request: CachedRequest): void {
    const { bytes } = request;
    if (bytes.length > SIZE_MAX) return;
    this.#buckets ??= new Array(BUCKETS).fill(undefined);
    this.#buckets[bucketOf(bytes)] = { ...request, bytes: new Uint8Array(bytes) };
  }

  /** Frees the query strings of removed results, which can be much longer than their requests. */
  dropRemoved(): void {
    const buckets = this.#buckets;
    if (buckets === undefined) return;
    for (let at = 0; at < BUCKETS; at++) {
      if (buckets[at]?.result.bytes.length === 0) buckets[at] = undefined;
    }
  }
}

/** The hash function is FNV-1a, with the upper half of its 32 bits mixed into the lower one. */
function bucketOf(bytes: Uint8Array): number {
  let hash = 0x811c9dc5;
  for (let at = 0; at < bytes.length; at++) {
    hash = Math.imul(hash ^ (bytes[at] as number), 0x01000193);
  }
  return (hash ^ (hash >>> 15)) & (BUCKETS - 1);
}
