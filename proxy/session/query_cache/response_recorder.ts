/** Records the response to a read as it is forwarded, and stores it in the query cache. */

import type { NodeLink, PendingResponse } from "../../protocol/pending_response.ts";
import type { QueryCache } from "../../query_cache/query_cache.ts";
import type { ResultSpace } from "../../query_cache/result_store.ts";
import type { ReadMark } from "../../query_cache/table_versions.ts";
import { cacheableResponse } from "./cacheable_response.ts";

/** A read whose result may be stored. */
type Candidate = {
  readonly space: ResultSpace;
  readonly key: string;
  readonly mark: ReadMark;
  readonly link: NodeLink;
  /** The versions in shared memory of the tables on which the result depends. */
  readonly stamps: readonly Uint8Array[] | undefined;
};

/** Response bytes that do not count toward the result size. */
const OVERHEAD_BYTES = 16;

export class ResponseRecorder {
  readonly #cache: QueryCache;
  readonly #read: Candidate;
  readonly #chunks: Uint8Array[] = [];
  #size = 0;
  #pending: PendingResponse | undefined;

  constructor(cache: QueryCache, read: Candidate) {
    this.#cache = cache;
    this.#read = read;
  }

  /**
   * The first call sets the pending response that ends the recording. Returns false unless it comes
   * from the read's node.
   */
  track(pending: PendingResponse): boolean {
    if (this.#pending !== undefined) return true;
    this.#pending = pending;
    return pending.link === this.#read.link;
  }

  endsWith(pending: PendingResponse): boolean {
    return this.#pending === pending;
  }

  /** Returns false if the response is too large to cache. */
  add(bytes: Uint8Array): boolean {
    this.#size += bytes.length;
    if (this.#size > this.#cache.resultMax + OVERHEAD_BYTES) return false;
    this.#chunks.push(bytes.slice());
    return true;
  }

  /** Caches the response if it is a single result and its tables are unchanged. */
  store(): void {
    const cache = this.#cache;
    const bytes = cacheableResponse(this.#chunks, this.#size, cache.resultMax);
    if (bytes === undefined) return;
    const { space, key, mark, stamps } = this.#read;
    if (stamps === undefined) cache.put(space, key, bytes, mark);
    else if (cache.versions.isValid(mark)) {
      space.used = true;
      void cache.shared?.store(cache.sharedKey(space, key), mark.reads.dependencies, stamps, bytes);
    }
  }
}
