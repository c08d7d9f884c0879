/** Fast-path transaction state not yet applied to the session. */
import { areEqualAt } from "../../../../core/wire/compare.ts";
import { NO_TRANSACTION } from "../../../routing/stage.ts";
import type { NodeLink } from "../../protocol/pending_response.ts";
import type { FastPathRequest } from "./fast_path_cache.ts";
import type { FastPathRoute } from "./fast_path_routes.ts";
import type { TransactionBoundary } from "./transaction_boundary.ts";

export class FastPathTransaction {
  /**
   * The first `#count` entries are the successful requests, once per node. The arrays are reused
   * across transactions.
   */
  readonly #requests: FastPathRequest[] = [];
  readonly #routes: FastPathRoute[] = [];
  #count = 0;
  #last = 0;
  /** The last deferred BEGIN. Each node receives it with its first statement. */
  deferredBegin: TransactionBoundary | undefined;

  /** The last request of this route has begun, continued or ended the transaction. */
  succeeded(route: FastPathRoute): void {
    const { cached, link } = route;
    if (route.stage === NO_TRANSACTION) this.#count = 0;
    let at = 0;
    while (at < this.#count && (this.#requests[at] !== cached || this.#routes[at]?.link !== link))
      at++;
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

/** Upper bound for a success response to BEGIN or COMMIT. */
const RESPONSE_SIZE_MAX = 64;

/** Buffers the first response to a two-node request until the second arrives. */
export class FirstResponse {
  /** Undefined when there is none. */
  from: NodeLink | undefined;
  readonly #bytes = new Uint8Array(RESPONSE_SIZE_MAX);
  #size = 0;

  /** Returns false if the response is too long. */
  store(from: NodeLink, response: Uint8Array): boolean {
    if (response.length > RESPONSE_SIZE_MAX) return false;
    this.from = from;
    this.#bytes.set(response);
    this.#size = response.length;
    return true;
  }

  /** Clears the buffer if the other node's response is identical. */
  isConfirmedBy(from: NodeLink, response: Uint8Array): boolean {
    if (from === this.from || response.length !== this.#size) return false;
    if (!areEqualAt(response, 0, this.#bytes, 0, this.#size)) return false;
    this.from = undefined;
    return true;
  }

  take(): Uint8Array {
    this.from = undefined;
    return this.#bytes.slice(0, this.#size);
  }
}
