/** Tracks cancel requests, internal or from the client, for a session that continues afterwards. */
import type { Replica } from "./replica.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

export class CancelRequests {
  readonly #host: ReplicaGroupHost;
  #count = 0;
  /**
   * Cancel requests from the client. One that finds the nodes idle, e.g. between internal queries,
   * must still fail the statement.
   */
  clientCount = 0;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
  }

  /**
   * While true, the next statement must wait or it could be cancelled instead. It might be a COMMIT
   * on one node.
   */
  get areInFlight(): boolean {
    return this.#count > 0;
  }

  /** `error` replaces the server's error for the cancel request. */
  send(replica: Replica, error?: Uint8Array): void {
    replica.cancelError = error;
    this.waitFor(this.#host.replication.cancel(replica));
  }

  /** `sending` resolves when the servers have received a request. */
  waitFor(sending: Promise<unknown>): void {
    this.#count++;
    void sending.then(() => {
      this.#count--;
      this.#host.wake();
    });
  }
}
