import { NO_TRANSACTION } from "../../../routing/block_key.ts";
import type { CachedBegin } from "./cached_begin.ts";
import type { FastPathRequest } from "./fast_path_cache.ts";
import type { FastPathRoute } from "./fast_path_routes.ts";

export class FastPathTransaction {
  /**
   * The first `#count` entries are the distinct successful requests. The arrays are reused
   * across transactions.
   */
  readonly #requests: FastPathRequest[] = [];
  readonly #routes: FastPathRoute[] = [];
  #count = 0;
  #last = 0;
  /** The last deferred BEGIN. The server receives it with the first statement. */
  deferredBegin: CachedBegin | undefined;

  /** The last request of this route has begun, continued or ended the transaction. */
  succeeded(route: FastPathRoute): void {
    const { cached } = route;
    if (route.blockKey === NO_TRANSACTION) this.#count = 0;
    let at = 0;
    while (at < this.#count && this.#requests[at] !== cached) at++;
    if (at === this.#count) this.#count++;
    this.#requests[at] = cached;
    this.#routes[at] = route;
    this.#last = at;
  }

  has(cached: FastPathRequest): boolean {
    for (let at = 0; at < this.#count; at++) if (this.#requests[at] === cached) return true;
    return false;
  }

  /** The route of the BEGIN. */
  get begin(): FastPathRoute {
    return this.#routes[0] as FastPathRoute;
  }

  /**
   * Order matters only for the first statement, which took the snapshot, and the last, which leaves
   * its portal.
   */
  replay(recordRun: (cached: FastPathRequest, route: FastPathRoute) => void): void {
    const replay = (at: number) =>
      recordRun(this.#requests[at] as FastPathRequest, this.#routes[at] as FastPathRoute);
    for (let at = 0; at < this.#count; at++) replay(at);
    if (this.#last < this.#count - 1) replay(this.#last);
  }
}
