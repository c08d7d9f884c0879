/** Fast-path transaction state not yet applied to the session. */
import { areEqualAt } from "../../../../core/wire/compare.ts";
import { OUTSIDE } from "../../../routing/stage.ts";
import type { NodeLink } from "../../protocol/due_response.ts";
import type { Boundary } from "./boundary.ts";
import type { KnownRequest } from "./known_requests.ts";
import type { RelayedRoute } from "./relayed_routes.ts";

export class RelayedTransaction {
  /**
   * The first `#count` entries are the successful requests, once per node. The arrays are reused
   * across transactions.
   */
  readonly #requests: KnownRequest[] = [];
  readonly #routes: RelayedRoute[] = [];
  #count = 0;
  #last = 0;
  /** The last deferred BEGIN. Each node receives it with its first statement. */
  lateBegin: Boundary | undefined;

  /** The last request of this route has begun, continued or ended the transaction. */
  succeeded(route: RelayedRoute): void {
    const { known, link } = route;
    if (route.stage === OUTSIDE) this.#count = 0;
    let at = 0;
    while (at < this.#count && (this.#requests[at] !== known || this.#routes[at]?.link !== link))
      at++;
    if (at === this.#count) this.#count++;
    this.#requests[at] = known;
    this.#routes[at] = route;
    this.#last = at;
  }

  has(known: KnownRequest): boolean {
    for (let at = 0; at < this.#count; at++) if (this.#requests[at] === known) return true;
    return false;
  }

  /** The route of the BEGIN. */
  get begin(): RelayedRoute {
    return this.#routes[0] as RelayedRoute;
  }

  /**
   * Order matters only for the first statement, which took the snapshot, and the last, which leaves
   * its portal.
   */
  tell(ran: (known: KnownRequest, route: RelayedRoute) => void): void {
    const tell = (at: number) =>
      ran(this.#requests[at] as KnownRequest, this.#routes[at] as RelayedRoute);
    for (let at = 0; at < this.#count; at++) tell(at);
    if (this.#last < this.#count - 1) tell(this.#last);
  }
}

/** Upper bound for a success response to BEGIN or COMMIT. */
const ANSWER_SIZE_MAX = 64;

/** Buffers the first response to a two-node request until the second arrives. */
export class FirstAnswer {
  /** Undefined when there is none. */
  from: NodeLink | undefined;
  readonly #bytes = new Uint8Array(ANSWER_SIZE_MAX);
  #size = 0;

  /** Returns false if the response is too long. */
  keep(from: NodeLink, answer: Uint8Array): boolean {
    if (answer.length > ANSWER_SIZE_MAX) return false;
    this.from = from;
    this.#bytes.set(answer);
    this.#size = answer.length;
    return true;
  }

  /** Clears the buffer if the other node's response is identical. */
  isConfirmedBy(from: NodeLink, answer: Uint8Array): boolean {
    if (from === this.from || answer.length !== this.#size) return false;
    if (!areEqualAt(answer, 0, this.#bytes, 0, this.#size)) return false;
    this.from = undefined;
    return true;
  }

  take(): Uint8Array {
    this.from = undefined;
    return this.#bytes.slice(0, this.#size);
  }
}
