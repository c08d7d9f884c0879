/** Leased connections that await their borrower's next request. */
import type { ServerConnection } from "./server_connection.ts";

/** How long a connection stays reserved for the call after an INSERT. */
export const RESERVATION_MS = 200;

export class Reservations {
  readonly #timers = new Map<ServerConnection, ReturnType<typeof setTimeout>>();

  get size(): number {
    return this.#timers.size;
  }

  [Symbol.iterator](): Iterator<ServerConnection> {
    return this.#timers.keys();
  }

  /** `onTimeout` must call `remove`. */
  add(server: ServerConnection, onTimeout: () => void): void {
    this.#timers.set(server, setTimeout(onTimeout, RESERVATION_MS));
  }

  /** Returns false if the connection was dropped. Otherwise the borrower must use or release it. */
  remove(server: ServerConnection): boolean {
    clearTimeout(this.#timers.get(server));
    return this.#timers.delete(server);
  }
}
