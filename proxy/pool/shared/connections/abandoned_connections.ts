/** Connections that still run a disconnected client's statement, and when to cancel it. */
import type { Clock } from "../../../../core/base/ports.ts";
import type { ServerConnection } from "./server_connection.ts";

/** How long a disconnected client's statement may run before it is canceled, without Terminate. */
const ABANDONED_MS = 1000;

/** How a client disconnected, and its query_timeout or 0. */
export type Disconnect = { readonly hasSentTerminate: boolean; readonly queryTimeoutMs: number };

const withoutTerminate: Disconnect = { hasSentTerminate: false, queryTimeoutMs: 0 };

export class AbandonedConnections {
  readonly #clock: Clock;
  readonly #cancel: (server: ServerConnection) => void;
  readonly #all = new Map<ServerConnection, { cancelAt: number; hasSentTerminate: boolean }>();

  constructor(clock: Clock, cancel: (server: ServerConnection) => void) {
    this.#clock = clock;
    this.#cancel = cancel;
  }

  [Symbol.iterator](): Iterator<ServerConnection> {
    return this.#all.keys();
  }

  has(server: ServerConnection): boolean {
    return this.#all.has(server);
  }

  /** The borrower may still send, but the connection is never reused. */
  add(
    server: ServerConnection,
    { hasSentTerminate, queryTimeoutMs }: Disconnect = withoutTerminate,
  ): void {
    // PostgreSQL completes statements sent before Terminate, so only query_timeout cancels those.
    const cancelAt = this.#clock() + (hasSentTerminate ? queryTimeoutMs || Infinity : ABANDONED_MS);
    if (!this.#all.has(server)) this.#all.set(server, { cancelAt, hasSentTerminate });
  }

  cancelOverdue(now: number): void {
    for (const [server, { cancelAt }] of this.#all) if (now >= cancelAt) this.#cancel(server);
  }

  /** Closing the socket would not stop the statement, so it is canceled first. */
  beforeClose(server: ServerConnection): void {
    if (this.#all.get(server)?.hasSentTerminate === false && !server.backend.closed)
      this.#cancel(server);
    this.#all.delete(server);
  }
}
