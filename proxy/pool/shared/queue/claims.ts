/** Borrowers that wait outside the queue for one connection. See `Borrower.needsPreferred`. */
import type { Borrower } from "../borrower.ts";
import type { ServerConnection } from "../connections/server_connection.ts";

type Holders = ReadonlyMap<ServerConnection, Borrower | undefined>;

export class Claims {
  readonly #holders: Holders;
  readonly #claimants = new Map<ServerConnection, Borrower>();

  constructor(holders: Holders) {
    this.#holders = holders;
  }

  /** The connection that the borrower needs, if an internal query holds it. */
  claimable(borrower: Borrower): ServerConnection | undefined {
    if (borrower.needsPreferred !== true) return undefined;
    for (const [server, holder] of this.#holders)
      if (holder?.isInternal && server.acquireId === borrower.preferredAcquireId) return server;
    return undefined;
  }

  /** False if the borrower has nothing to claim. */
  tryAdd(borrower: Borrower): boolean {
    const server = this.claimable(borrower);
    if (server !== undefined) this.#claimants.set(server, borrower);
    return server !== undefined;
  }

  claimantOf(server: ServerConnection): Borrower | undefined {
    return this.#claimants.size > 0 ? this.#claimants.get(server) : undefined;
  }

  remove(server: ServerConnection): void {
    this.#claimants.delete(server);
  }

  cancel(borrower: Borrower): void {
    for (const [server, each] of this.#claimants) if (each === borrower) this.remove(server);
  }
}
