/** The cancel requests that pgpool itself sends for a session that goes on afterwards. */
import type { Replica } from "./replica.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

export class OwnCancels {
  readonly #host: ReplicaGroupHost;
  #count = 0;

  constructor(host: ReplicaGroupHost) {
    this.#host = host;
  }

  /** The next statement must wait while this is true, as a request could cancel it. */
  get areUnderWay(): boolean {
    return this.#count > 0;
  }

  /** `error` replaces the server's error for the cancel request. */
  send(replica: Replica, error?: Uint8Array): void {
    replica.insteadOfCancel = error;
    this.#count++;
    void this.#host.replication.cancel(replica).then(() => {
      this.#count--;
      this.#host.wake();
    });
  }
}
