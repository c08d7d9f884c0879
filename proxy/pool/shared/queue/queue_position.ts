/**
 * The position of a client's transaction in the wait queues. It is assigned when the transaction first
 * requests a connection, and applies to each later request, in any pool.
 */

/**
 * A transaction goes to the back once it has used connections for this long ahead of other waiters.
 * Otherwise a few long lazy blocks could starve all new transactions.
 */
const TIME_SLICE_MS = 2000;

let lastTicket = 0;

/** Waiters are served in ascending order of their tickets. */
export const nextTicket = (): number => ++lastTicket;

export class QueuePosition {
  ticket = 0;
  /** The time that an evicted statement has already waited. It counts toward query_wait_timeout. */
  waitedMs = 0;
  #transactionNumber = -1;
  /** Whether the next request is for the same statement as the last. */
  #isRetry = false;
  #usedMs = 0;
  /** Set while the client holds a connection that it got ahead of others. */
  #grantedEarlyAt: number | undefined;

  /**
   * Call before each request for a connection. The statements of a pipeline have one `transactionNumber`,
   * although each may be a transaction.
   */
  onRequest(transactionNumber: number, isInBlock: boolean): void {
    const isSame = transactionNumber === this.#transactionNumber && (isInBlock || this.#isRetry);
    if (!isSame || !this.#isRetry) this.waitedMs = 0;
    this.#isRetry = false;
    this.#grantedEarlyAt = undefined;
    if (isSame && this.#usedMs < TIME_SLICE_MS) return;
    this.ticket = nextTicket();
    this.#transactionNumber = transactionNumber;
    this.#usedMs = 0;
  }

  /** The statement has left the queue, and will request a connection again. */
  onRerouted(): void {
    this.#isRetry = true;
    this.waitedMs = 0;
  }

  /** An attempt that pgpool has canceled does not use up the time slice. */
  onEvicted(waitedMs: number): void {
    this.#isRetry = true;
    this.waitedMs = waitedMs;
    this.#usedMs = 0;
    this.#grantedEarlyAt = undefined;
  }

  /** The client got a connection before waiters that were enqueued earlier. */
  onGrantedEarly(now: number): void {
    this.#grantedEarlyAt = now;
  }

  onReleased(now: number): void {
    if (this.#grantedEarlyAt === undefined) return;
    this.#usedMs += now - this.#grantedEarlyAt;
    this.#grantedEarlyAt = undefined;
  }
}
