/**
 * Limits how long other nodes run a statement that has failed on the main node. They still run it for its
 * side effects, such as used numbers of sequences. The main node has released its locks, so other sessions
 * may have continued there, and may now wait for this one elsewhere while it waits for them. No server can
 * detect such a deadlock. So statements that take long are cancelled.
 */
import type { OwnCancels } from "./own_cancels.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

const none: readonly never[] = [];

/** The other nodes get twice the time that the statement took on the main node, but at most this. */
const SECONDS_MAX = 10;

export class AbandonedWork {
  readonly #host: ReplicaGroupHost;
  readonly #cancels: OwnCancels;
  #replicas: readonly Replica[] = none;
  /** The seconds that the other nodes have run, and that the main node had run the statement. */
  #seconds = 0;
  #mainSeconds = 0;
  readonly #cancelled = new Set<Replica>();

  constructor(host: ReplicaGroupHost, cancels: OwnCancels) {
    this.#host = host;
    this.#cancels = cancels;
  }

  /** The main node begins to run a statement, or has begun so many seconds ago. */
  mainBegins(seconds = 0): void {
    this.#mainSeconds = seconds;
  }

  /** Sets the nodes that still run the statement; none when it has ended. */
  isDoneBy(replicas: readonly Replica[] = none): void {
    this.#replicas = replicas;
    this.#seconds = 0;
  }

  /** Returns whether the statement was cancelled on this node, and forgets it. */
  wasCancelledOn(replica: Replica): boolean {
    return this.#cancelled.delete(replica);
  }

  forgetCancelled(): void {
    this.#cancelled.clear();
  }

  /** A second has passed. */
  tick(): void {
    if (this.#replicas.length === 0) this.#mainSeconds++;
    else if (this.#seconds++ > Math.min(2 * this.#mainSeconds, SECONDS_MAX)) {
      for (const replica of this.#replicas) if (replica.isCancellable) this.#cancel(replica);
    }
  }

  #cancel(replica: Replica): void {
    const { replication } = this.#host;
    if (!this.#cancelled.has(replica)) {
      this.#cancelled.add(replica);
      const what = `what failed on the main node still runs on node ${replica.id}: canceling it`;
      replication.warn(what);
    }
    this.#cancels.send(replica);
  }
}
