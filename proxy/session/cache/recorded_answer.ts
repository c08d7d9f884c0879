/** Records the response to a read as it is forwarded, and stores it in the query cache. */

import type { QueryCache } from "../../cache/query_cache.ts";
import type { ResultSpace } from "../../cache/result_store.ts";
import type { ReadMark } from "../../cache/table_versions.ts";
import type { DueResponse, NodeLink } from "../protocol/due_response.ts";
import { keepable } from "./answer_frames.ts";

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
const MESSAGES_BESIDE = 16;

export class RecordedAnswer {
  readonly #cache: QueryCache;
  readonly #read: Candidate;
  readonly #pieces: Uint8Array[] = [];
  #size = 0;
  #due: DueResponse | undefined;

  constructor(cache: QueryCache, read: Candidate) {
    this.#cache = cache;
    this.#read = read;
  }

  /**
   * The first call sets the pending response that ends the recording. Returns false unless it comes
   * from the read's node alone.
   */
  follow(due: DueResponse): boolean {
    if (this.#due !== undefined) return true;
    this.#due = due;
    return due.main === this.#read.link && due.asked <= 1;
  }

  endsWith(due: DueResponse): boolean {
    return this.#due === due;
  }

  /** Returns false if the response is too large to cache. */
  add(bytes: Uint8Array): boolean {
    this.#size += bytes.length;
    if (this.#size > this.#cache.resultMax + MESSAGES_BESIDE) return false;
    this.#pieces.push(bytes.slice());
    return true;
  }

  /** Caches the response if it is a single result and its tables are unchanged. */
  store(): void {
    const cache = this.#cache;
    const bytes = keepable(this.#pieces, this.#size, cache.resultMax);
    if (bytes === undefined) return;
    const { space, key, mark, stamps } = this.#read;
    if (stamps === undefined) cache.keep(space, key, bytes, mark);
    else if (cache.versions.holds(mark)) {
      space.used = true;
      void cache.shared?.store(cache.sharedKey(space, key), mark.reads.dependencies, stamps, bytes);
    }
  }
}
