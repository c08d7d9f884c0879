/**
 * Limits how long other nodes run a statement that failed on the main node. They run it only for
 * side effects such as consumed sequence values. The main node has released its locks, so other
 * sessions can proceed there and then deadlock with this one across nodes. No server can detect
 * that, so slow statements are cancelled.
 */
import type { CancelRequests } from "./cancel_requests.ts";
import type { Replica } from "./replica.ts";
import type { ReplicaGroupHost } from "./scripts.ts";

const none: readonly never[] = [];

/** The other nodes get twice the time that the statement took on the main node, but at most this. */
const SECONDS_MAX = 10;

export class AbandonedWork {
  readonly #host: ReplicaGroupHost;
  readonly #cancels: CancelRequests;
  #replicas: readonly Replica[] = none;
  /** Elapsed time on the other nodes and on the main node. */
  #seconds = 0;
  #mainSeconds = 0;
  readonly #cancelled = new Set<Replica>();

  constructor(host: ReplicaGroupHost, cancels: CancelRequests) {
    this.#host = host;
    this.#cancels = cancels;
  }

  /** `seconds`: how long the main node has already been running the statement. */
  onMainStart(seconds = 0): void {
    this.#mainSeconds = seconds;
  }

  /** Sets the nodes that still run the statement; none when it has ended. */
  setRunningOn(replicas: readonly Replica[] = none): void {
    this.#replicas = replicas;
    this.#seconds = 0;
  }

  /** Returns and clears whether the statement was cancelled on this node. */
  wasCancelledOn(replica: Replica): boolean {
    return this.#cancelled.delete(replica);
  }

  clearCancelled(): void {
    this.#cancelled.clear();
  }

  /** Called once per second. */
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
      const message = `a statement that failed on the main node is still running on node ${replica.id}: canceling it`;
      replication.warn(message);
    }
    this.#cancels.send(replica);
  }
}
