/** The cancel requests that pgpool sends for a session that goes on afterwards, by itself or for the client. */
import type { Replica } from "./replica.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

export class OwnCancels {
  readonly #host: ReplicaGroupHost;
  #count = 0;
  /** The number of cancel requests that the client has sent. One that finds the nodes idle, as between two questions of pgpool, must still fail its statement. */
  ofClient = 0;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
  }

  /** The next statement must wait while this is true, as a request could cancel it. That may be a COMMIT on one node. */
  get areUnderWay(): boolean {
    return this.#count > 0;
  }

  /** `error` replaces the server's error for the cancel request. */
  send(replica: Replica, error?: Uint8Array): void {
    replica.insteadOfCancel = error;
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
