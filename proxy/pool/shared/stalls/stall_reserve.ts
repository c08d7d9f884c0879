/**
 * Lets quick statements use extra connections while stalled ones hold a pool. All waiters stay in the
 * pool's queue, which gets the normal connections in its usual order, so the reserve only shortens waits.
 *
 * Connections are interchangeable: one belongs to the reserve if all normal ones were leased when it was
 * granted. Its borrower keeps its position in the queue, and returns there if it is evicted.
 */
import type { Borrower } from "../borrower.ts";
import type { PoolConnections } from "../connections/pool_connections.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { PoolLimits } from "../pool_limits.ts";
import type { Waiters } from "../queue/waiters.ts";
import { type Backoff, nextBackoff } from "./backoff.ts";
import { type EvictionTarget, type LockChecks, LockEvictor } from "./lock_evictor.ts";
import { StallTracker } from "./stall_tracker.ts";

type ReserveDeps = {
  readonly waiters: Waiters;
  readonly connections: Readonly<PoolConnections>;
  readonly lockChecks: LockChecks;
  clock(): number;
  limits(): PoolLimits;
  /** Assigns idle connections to waiters, and opens more. */
  serve(): void;
  /** The pool may have more connections than it is now allowed. */
  onShrunk(): void;
};

type Wait = { readonly ticket: number; readonly since: number };

/** After the backoff of a query ID, others go before the evicted borrower: they may need other rows. */
const YIELD_MS = 100;

export class StallReserve {
  readonly evictor: Pick<LockEvictor, "check" | "maySignal" | "afterCheck">;
  readonly #deps: ReserveDeps;
  readonly #tracker = new StallTracker();
  /** With the ticket of each borrower, and the start of its wait. */
  readonly #leased = new Map<ServerConnection, Wait>();
  /** The waiters that were eligible when last checked. Saves a scan of the queue on each release. */
  readonly #candidates = new Set<Borrower>();
  /** Of evicted borrowers. The tracker has those of their query IDs. */
  readonly #backoffs = new WeakMap<Borrower, Backoff & Pick<Wait, "ticket">>();
  /** The ticket with which each borrower was last asked to defer its BEGIN. */
  readonly #deferredAt = new WeakMap<Borrower, number | undefined>();

  constructor(deps: ReserveDeps) {
    this.#deps = deps;
    const { lockChecks: checks, clock } = deps;
    this.evictor = new LockEvictor({ checks, clock, targets: () => this.#evictionTargets() });
  }

  get isActive(): boolean {
    return this.#tracker.stalledCount > 0;
  }

  get stalledCount(): number {
    return this.#tracker.stalledCount;
  }

  /** These do not count toward the pool's normal size, even after the stall. */
  get leasedCount(): number {
    return this.#leased.size;
  }

  /** Whether this leased connection belongs to the reserve. */
  owns(server: ServerConnection): boolean {
    return this.#leased.has(server);
  }

  /** Whether all normal connections are leased, so that any idle one belongs to the reserve. */
  get ownsIdle(): boolean {
    return this.isActive && this.#normalFreeCount <= 0;
  }

  /** Like `ownsIdle`, for a connection that has passed `onReleased` but is not idle yet. */
  get ownsReleased(): boolean {
    return this.isActive && this.#normalFreeCount < 0;
  }

  get #normalFreeCount(): number {
    const { size, reserve } = this.#deps.limits();
    return size + reserve - (this.#deps.connections.leasedCount - this.#leased.size);
  }

  /** Whether to open a connection for an eligible waiter. */
  get wantsConnection(): boolean {
    if (!this.isActive) return false;
    const { connections } = this.#deps;
    const { size, reserve, stallReserve } = this.#deps.limits();
    if (connections.idleCount > 0 || connections.isConnecting) return false;
    const max = size + reserve + this.#tracker.reserveSize;
    return connections.size < max && this.#leased.size < stallReserve && this.first !== undefined;
  }

  /** The waiter that gets the next connection of the reserve. */
  get first(): Borrower | undefined {
    return this.#deps.waiters.firstWithPriority ?? this.leading(1)[0];
  }

  /** The waiters that have been eligible longest. */
  leading(count: number): Borrower[] {
    const found: Borrower[] = [];
    for (const borrower of this.#candidates) {
      if (!this.isEligible(borrower)) this.#candidates.delete(borrower);
      else if (found.push(borrower) === count) break;
    }
    return found;
  }

  /** Whether the borrower waits, and may use the reserve now. */
  isEligible(borrower: Borrower): boolean {
    if (!this.isActive || !this.#deps.waiters.queue.has(borrower)) return false;
    const now = this.#deps.clock();
    const backoff = this.#backoffOf(borrower);
    if (backoff !== undefined && now < backoff.until + YIELD_MS) return false;
    const queryId = borrower.statement?.queryId;
    return queryId === undefined || this.#tracker.mayUseReserve(queryId, now);
  }

  /** A backoff ends with its transaction. */
  #backoffOf(borrower: Borrower): Backoff | undefined {
    const backoff = this.#backoffs.get(borrower);
    return backoff?.ticket === borrower.ticket ? backoff : undefined;
  }

  /** Whether the borrower is eligible, and at most `max` waiters are. */
  isAmongEligible(borrower: Borrower, max: number): boolean {
    return this.#candidates.has(borrower) && this.leading(max + 1).length <= max;
  }

  /** Call when a borrower is enqueued while the reserve is active. */
  onWait(borrower: Borrower): void {
    this.#candidates.delete(borrower);
    // The session knows its statement only after it has asked for the connection.
    queueMicrotask(() => {
      this.#deferBegin(borrower);
      if (this.isEligible(borrower)) this.#candidates.add(borrower);
      this.#deps.serve();
    });
  }

  /** Only the first statement of a transaction shows whether it would stall. */
  #deferBegin(borrower: Borrower): void {
    const { waiters } = this.#deps;
    if (!borrower.statement?.isOnlyBegin || !waiters.queue.has(borrower)) return;
    if (this.#deferredAt.get(borrower) === borrower.ticket) return; // the session could not defer it
    this.#deferredAt.set(borrower, borrower.ticket);
    borrower.retryBegin?.();
  }

  onGranted(server: ServerConnection, borrower: Borrower, isReserve = false): void {
    if (!this.isActive) return;
    const { statement, ticket = 0, since = 0 } = borrower;
    const queryId = statement?.queryId;
    if (isReserve) this.#leased.set(server, { ticket, since });
    if (queryId !== undefined)
      this.#tracker.onGranted(server, queryId, isReserve, this.#deps.clock());
  }

  onReleased(server: ServerConnection): void {
    if (this.#leased.size > 0) this.#endLease(server, this.#normalFreeCount + 1);
    if (this.isActive && this.#tracker.onReleased(server)) this.#rescanLater();
  }

  onDropped(server: ServerConnection): void {
    if (this.#leased.size > 0) this.#endLease(server, this.#normalFreeCount);
  }

  #endLease(server: ServerConnection, normalFreeCount: number): void {
    if (this.#leased.delete(server) || (normalFreeCount > 0 && this.#promoteOldest()))
      this.#deps.onShrunk();
  }

  /**
   * A normal connection has become free. If the next in line is on the reserve, its connection becomes a
   * normal one instead, since an eviction after its turn would delay it.
   */
  #promoteOldest(): boolean {
    let oldest: ServerConnection | undefined;
    let first = this.#deps.waiters.queue.first?.ticket ?? Number.POSITIVE_INFINITY;
    for (const [server, { ticket }] of this.#leased)
      if (ticket < first) [oldest, first] = [server, ticket];
    return oldest !== undefined && this.#leased.delete(oldest);
  }

  /** Separate, since a closure would make its caller allocate on every release. */
  #rescanLater(): void {
    queueMicrotask(() => this.#rescan());
  }

  #rescan(): void {
    // A waiter that leaves the fast path returns to its pipelined BEGIN.
    if (this.isActive) for (const each of this.#deps.waiters.queue.all()) this.#deferBegin(each);
    const waiting = this.isActive ? this.#deps.waiters.queue.all() : [];
    for (const each of this.#candidates) if (!this.isEligible(each)) this.#candidates.delete(each);
    // Evicted statements are the oldest, and their retries must not starve those that were never tried.
    const isRetry = ({ statement }: Borrower) => {
      const queryId = statement?.queryId;
      return queryId !== undefined && this.#tracker.isSlow(queryId);
    };
    const eligible = waiting.filter((each) => this.isEligible(each));
    for (const each of eligible) if (!isRetry(each)) this.#candidates.add(each);
    for (const each of eligible) this.#candidates.add(each);
    this.#deps.serve();
  }

  /** Activates or deactivates the reserve. Called several times a second. */
  sample(limits: PoolLimits, now: number): void {
    const { waiters, connections } = this.#deps;
    const wasActive = this.isActive;
    // A borrower can replace its connection without releasing it.
    for (const server of this.#leased.keys()) if (!connections.has(server)) this.onDropped(server);
    // The clients of a worker that has lent its connections to this one may be waiting too.
    const isAwaited =
      waiters.queue.size > connections.connectingCount || limits.size > limits.baseSize;
    if (limits.stallReserve > 0 && (wasActive || isAwaited))
      this.#tracker.sample(connections.holders, limits, now);
    else this.#tracker.reset();
    if (wasActive && !this.isActive) this.#deps.onShrunk();
    if (wasActive || this.isActive) this.#rescan();
    if (this.isActive && waiters.count > 0) this.evictor.check();
  }

  #evictionTargets(): readonly EvictionTarget[] {
    if (!this.isActive) return [];
    return [...this.#leased].flatMap(([server, wait]) => {
      const borrower = this.#deps.connections.holders.get(server);
      const sample = this.#tracker.sampleOf(server);
      if (sample?.acquireId !== server.acquireId || sample.queryId !== borrower?.statement?.queryId)
        return [];
      const { isEvictable } = borrower.statement;
      if (isEvictable === false) return [];
      const begin = () => this.#beginEviction(server, borrower, wait, sample.queryId);
      const isSlow = this.#tracker.isSlow(sample.queryId);
      return { server, sample, isSlow, isConfirmed: isEvictable === true, begin };
    });
  }

  #beginEviction(server: ServerConnection, borrower: Borrower, wait: Wait, queryId: string) {
    const { clock } = this.#deps;
    const done = Promise.withResolvers<boolean>();
    borrower.statement?.evict(done.promise);
    return (isCanceled: boolean) => {
      if (isCanceled) {
        const backoff = nextBackoff(this.#backoffOf(borrower), clock());
        this.#backoffs.set(borrower, { ...backoff, ticket: wait.ticket });
        this.#tracker.onEvicted(server, queryId, clock());
        borrower.position?.onEvicted(clock() - wait.since);
      }
      done.resolve(isCanceled);
    };
  }
}
