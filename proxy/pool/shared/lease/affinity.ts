/**
 * Ties a lease to the connection that it used last: as a preference for the next acquire, or as a
 * reservation between an INSERT and the expected currval() or lastval().
 */

import type { StatementAnalysis } from "../../../../core/sql/analysis/analyze.ts";
import type { ConnectionSetup } from "../../../isolation/connection_setup.ts";
import type { ConnectionRequest } from "../connections/connection_choice.ts";
import { RESERVATION_MS } from "../connections/reservations.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { ServerPool } from "../server_pool.ts";

type Reservation = {
  /** Undefined while the client uses the connection. */
  server: ServerConnection | undefined;
  /** Later requests wait their turn, so that a series of INSERTs cannot starve other clients. */
  deadline: number | undefined;
};

let acquireCount = 0;

export class Affinity {
  readonly #pool: ServerPool;
  readonly #setup: ConnectionSetup;
  /** That of the client's last connection, until another client acquires it. */
  acquireId = 0;
  #reservation: Reservation | undefined;

  constructor(pool: ServerPool, setup: ConnectionSetup) {
    this.#pool = pool;
    this.#setup = setup;
  }

  /** Returns whether another client used the connection last. */
  onAcquire(server: ServerConnection): boolean {
    const isOtherClient = server.acquireId !== this.acquireId;
    this.acquireId = server.acquireId = ++acquireCount;
    return isOtherClient;
  }

  /** Treats the next connection as used by another client. */
  clear(): void {
    this.acquireId = -1;
  }

  /** Called when a statement is sent for execution. */
  record(analysis: StatementAnalysis, sql: string, server: ServerConnection | undefined): void {
    const action = this.#setup.onExecute(analysis, sql, server?.state);
    if (action === "end") this.endReservation();
    else if (action === "reserve") this.#reservation ??= { server: undefined, deadline: undefined };
  }

  /** Called before a connection is acquired for currval() or lastval(). */
  beforeCurrval(): void {
    if (this.#reservation !== undefined) this.#reservation.deadline = undefined;
    if (this.#setup.beforeCurrval()) this.clear();
  }

  get reserved(): ServerConnection | undefined {
    return this.#reservation?.server;
  }

  /** Returns false if the connection must be released instead. */
  tryReserve(server: ServerConnection): boolean {
    if (this.#reservation === undefined) return false;
    this.#reserve(this.#reservation, server);
    return true;
  }

  /** Separate from `tryReserve`, since a function with a closure allocates on each call. */
  #reserve(reservation: Reservation, server: ServerConnection): void {
    reservation.server = server;
    reservation.deadline ??= this.#pool.now + RESERVATION_MS;
    this.#pool.reserve(server, () => this.#expireReservation());
  }

  takeReserved(borrower: ConnectionRequest): ServerConnection | undefined {
    const reservation = this.#reservation;
    if (reservation?.server === undefined) return undefined;
    const { server, deadline = Number.POSITIVE_INFINITY } = reservation;
    const isCompatible =
      server.state.canApply(borrower.settings) &&
      server.compatibilityFor(borrower) !== "incompatible";
    if (isCompatible && this.#pool.now < deadline && this.#pool.reservations.remove(server)) {
      reservation.server = undefined;
      return server;
    }
    this.#expireReservation();
    return undefined;
  }

  #expireReservation(): void {
    this.#setup.onReservationExpired();
    this.endReservation();
  }

  endReservation(): void {
    const server = this.#reservation?.server;
    this.#reservation = undefined;
    if (server !== undefined && this.#pool.reservations.remove(server)) this.#pool.release(server);
  }
}
