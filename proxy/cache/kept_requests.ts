/**
 * Indexes cached results by raw request bytes, so that a repeated request needs one lookup and no
 * decoding. Several requests may map to one result. Requests that do not fit fall back to lookup by
 * query string.
 */
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { areEqual } from "../../core/wire/compare.ts";
import type { KeptResult } from "./result_store.ts";

export type KeptRequest = {
  /** A Query, or all messages for one statement, from its Parse or Bind to its Sync. */
  readonly bytes: Uint8Array;
  readonly sql: string;
  readonly facts: StatementFacts;
  /** The name in the Bind; undefined for a Query. */
  readonly name: string | undefined;
  /** The statement that the name referred to (`Prepared.identity`). */
  readonly identity: string;
  readonly result: KeptResult;
};

/** In bytes. Longer requests gain little. */
const SIZE_MAX = 512;
/** A power of 2. */
const PLACES = 8192;

export class KeptRequests {
  /** Direct-mapped: a collision evicts the previous entry. */
  #places: (KeptRequest | undefined)[] | undefined;

  find(bytes: Uint8Array): KeptRequest | undefined {
    if (this.#places === undefined || bytes.length > SIZE_MAX) return undefined;
    const kept = this.#places[placeOf(bytes)];
    return kept !== undefined && areEqual(kept.bytes, bytes) ? kept : undefined;
  }

  /** Copies `bytes`. */
  add(request: KeptRequest): void {
    const { bytes } = request;
    if (bytes.length > SIZE_MAX) return;
    this.#places ??= new Array(PLACES).fill(undefined);
    this.#places[placeOf(bytes)] = { ...request, bytes: new Uint8Array(bytes) };
  }

  /** Frees the query strings of removed results, which can be much longer than their requests. */
  dropRemoved(): void {
    const places = this.#places;
    if (places === undefined) return;
    for (let at = 0; at < PLACES; at++) {
      if (places[at]?.result.bytes.length === 0) places[at] = undefined;
    }
  }
}

/** The hash function is FNV-1a, with the upper half of its 32 bits mixed into the lower one. */
function placeOf(bytes: Uint8Array): number {
  let hash = 0x811c9dc5;
  for (let at = 0; at < bytes.length; at++) {
    hash = Math.imul(hash ^ (bytes[at] as number), 0x01000193);
  }
  return (hash ^ (hash >>> 15)) & (PLACES - 1);
}
