/** Pins a client's connection between an INSERT and the expected call of currval() or lastval(). */

import type { ConnectionSetup } from "../../../isolation/connection_setup.ts";
import type { ConnectionRequest } from "../connections/connection_choice.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { ServerPool } from "../server_pool.ts";

/** How long the pin lasts while the client is idle. */
export const CURRVAL_PIN_MS = 200;

export class CurrvalPin {
  readonly #pool: ServerPool;
  readonly #setup: ConnectionSetup;
  #isCallExpected = false;
  /** Defined between the client's requests. */
  server: ServerConnection | undefined;
  /** Later requests wait their turn, so that a series of INSERTs cannot starve other clients. */
  #reusableUntil: number | undefined;

  constructor(pool: ServerPool, setup: ConnectionSetup) {
    this.#pool = pool;
    this.#setup = setup;
  }

  expectCall(): void {
    this.#isCallExpected = true;
  }

  /** The call itself need not wait its turn. */
  beforeCall(): void {
    this.#reusableUntil = undefined;
  }

  /** Returns false if the connection must be released instead. */
  tryKeep(server: ServerConnection, clientId: number): boolean {
    if (this.#isCallExpected) this.#keep(server, clientId);
    return this.#isCallExpected;
  }

  /** Separate, since a function with a closure allocates on each call. */
  #keep(server: ServerConnection, clientId: number): void {
    this.server = server;
    this.#reusableUntil ??= this.#pool.now + CURRVAL_PIN_MS;
    if (!this.#pool.tryKeep(server)) return;
    const deadline = setTimeout(() => this.#expire(), CURRVAL_PIN_MS);
    this.#pool.connections.pins.add(server, { clientId, reason: "currval", deadline });
  }

  /** The pinned connection, if the request may use it. Otherwise the pin expires. */
  take(request: ConnectionRequest): ServerConnection | undefined {
    const { server } = this;
    if (server === undefined) return undefined;
    const isUsable =
      server.state.canApply(request.settings) &&
      server.compatibilityFor(request) !== "incompatible" &&
      this.#pool.now < (this.#reusableUntil ?? Number.POSITIVE_INFINITY);
    if (isUsable && this.#unpin()) return server;
    this.#expire();
    return undefined;
  }

  #expire(): void {
    this.#setup.onCurrvalPinExpired();
    this.end();
  }

  end(): void {
    const { server } = this;
    this.#isCallExpected = false;
    this.#reusableUntil = undefined;
    if (server !== undefined && this.#unpin()) this.#pool.release(server);
  }

  /** Returns false if the pool has closed the connection. */
  #unpin(): boolean {
    const pin = this.server && this.#pool.connections.pins.remove(this.server, "currval");
    this.server = undefined;
    return pin !== undefined;
  }
}
