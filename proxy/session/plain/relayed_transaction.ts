/** The requests that have succeeded in a relayed transaction, of which the session has not heard. All go to one node. */
import { OUTSIDE } from "../../routing/stage.ts";
import type { KnownRequest } from "./known_requests.ts";
import type { RelayedRoute } from "./relayed_routes.ts";

export class RelayedTransaction {
  /** The first `#count` entries are the requests, each once. The array serves the next transaction too. */
  readonly #requests: KnownRequest[] = [];
  #count = 0;
  #last: KnownRequest | undefined;
  #lastRoute: RelayedRoute | undefined;

  /** The last request of this route has begun, continued or ended the transaction. */
  succeeded(route: RelayedRoute): void {
    const { known } = route;
    if (route.stage === OUTSIDE) this.#count = 0;
    if (!this.has(known)) this.#requests[this.#count++] = known;
    this.#last = known;
    this.#lastRoute = route;
  }

  has(known: KnownRequest): boolean {
    for (let at = 0; at < this.#count; at++) if (this.#requests[at] === known) return true;
    return false;
  }

  /** BEGIN comes first, and the last statement leaves its portal. The order of the others does not count. */
  tell(ran: (known: KnownRequest, route: RelayedRoute) => void): void {
    const [last, route] = [this.#last, this.#lastRoute];
    if (last === undefined || route === undefined) return;
    for (const known of this.#requests.slice(0, this.#count)) if (known !== last) ran(known, route);
    ran(last, route);
  }
}
