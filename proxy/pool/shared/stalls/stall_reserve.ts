/**
 * Lets quick statements use extra connections while stalled ones hold a pool. All waiters stay in the
 * pool's queue, which gets the normal connections in its usual order, so the reserve only shortens waits.
 *
 * Connections are interchangeable: one belongs to the reserve if all normal ones were leased when it was granted.
 */
import type { Borrower } from "../borrower.ts";
import type { PoolConnections } from "../connections/pool_connections.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { PoolLimits } from "../pool_limits.ts";
import type { Place, Waiters } from "../queue/waiters.ts";
import type { Kind } from "./similarity.ts";
import { type StallStatus, StallTracker } from "./stall_tracker.ts";

type ReserveDeps = {
  readonly waiters: Pick<Waiters, "queue" | "keepPlace" | "hasKeptPlace">;
  readonly connections: Readonly<PoolConnections>;
  clock(): number;
  limits(): PoolLimits;
  /** Assigns idle connections to waiters, and opens more. */
  serve(): void;
  /** The pool may have more connections than it is now allowed. */
  onShrunk(): void;
};

/** `place` is the one that the borrower had in the queue. */
type ReserveLease = { readonly grantedAt: number; readonly place: Place | undefined };

/** A block is requeued only within this time, which counts toward its query_wait_timeout. */
const REQUEUE_WITHIN_MS = 2000;

export class StallReserve implements StallStatus {
  readonly #deps: ReserveDeps;
  readonly #tracker = new StallTracker();
  readonly #leased = new Map<ServerConnection, ReserveLease>();
  /** The waiters that were eligible when last checked. Saves a scan of the queue on each release. */
  #candidates = new Set<Borrower>();

  constructor(deps: ReserveDeps) {
    this.#deps = deps;
  }

  get stalledCount(): number {
    return this.#tracker.stalledCount;
  }

  get isActive(): boolean {
    return this.#tracker.stalledCount > 0;
  }

  /** These do not count toward the pool's normal size, even after the stall. */
  get leasedCount(): number {
    return this.#leased.size;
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
    if (connections.idleCount > 0 || connections.isOpening) return false;
    const max = size + reserve + Math.min(this.stalledCount, stallReserve);
    return connections.size < max && this.#leased.size < stallReserve && this.first !== undefined;
  }

  get first(): Borrower | undefined {
    return this.leading(1)[0];
  }

  /** The oldest eligible waiters. */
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
    if (isAlwaysEligible(borrower)) return true;
    const kind = borrower.statement;
    return kind === undefined || this.#tracker.mayUseReserve(kind, this.#deps.clock());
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
    if (!borrower.awaitsBegin || !waiters.queue.has(borrower)) return;
    if (waiters.hasKeptPlace(borrower)) return; // the session could not defer it
    waiters.keepPlace(borrower);
    borrower.retryBegin?.();
  }

  onGranted(server: ServerConnection, borrower: Borrower, isReserve: boolean, place?: Place): void {
    if (!this.isActive) return;
    if (isReserve) this.#leased.set(server, { grantedAt: this.#deps.clock(), place });
    const kind = borrower.statement;
    if (kind !== undefined) this.#tracker.onGranted(server, kind, isReserve, this.#deps.clock());
  }

  /**
   * Call when a block that has made only local settings continues with `kind`. Returns false if it
   * should give up its connection, and wait in the queue.
   */
  tryContinue(server: ServerConnection, borrower: Borrower, kind: Kind): boolean {
    if (!this.isActive) return true;
    const tracker = this.#tracker;
    const now = this.#deps.clock();
    const lease = this.#leased.get(server);
    const mayUseReserve = tracker.mayUseReserve(kind, now);
    if (lease !== undefined && !mayUseReserve)
      return isAlwaysEligible(borrower) || now - lease.grantedAt > REQUEUE_WITHIN_MS;
    // From now on this statement stands for the block, so that a stall is not attributed to the settings.
    if (mayUseReserve && tracker.onReleased(server, now)) this.#rescanLater();
    tracker.onGranted(server, kind, lease !== undefined, now);
    return true;
  }

  /** If the borrower gives up this connection and waits again soon, it gets its former place. */
  keepPlace(server: ServerConnection, borrower: Borrower): void {
    this.#deps.waiters.keepPlace(borrower, this.#leased.get(server)?.place);
  }

  onReleased(server: ServerConnection): void {
    this.onDropped(server);
    if (this.isActive && this.#tracker.onReleased(server, this.#deps.clock())) this.#rescanLater();
  }

  onDropped(server: ServerConnection): void {
    if (this.#leased.size > 0 && this.#leased.delete(server)) this.#deps.onShrunk();
  }

  /** Separate, since a closure would make its caller allocate on every release. */
  #rescanLater(): void {
    queueMicrotask(() => this.#rescan());
  }

  #rescan(): void {
    const waiting = this.isActive ? this.#deps.waiters.queue.all() : [];
    this.#candidates = new Set(waiting.filter((each) => this.isEligible(each)));
    this.#deps.serve();
  }

  /** Activates or deactivates the reserve. Called several times a second. */
  sample({ size, stallReserve }: PoolLimits, now: number): void {
    const { waiters, connections } = this.#deps;
    const wasActive = this.isActive;
    // A borrower can replace its connection without releasing it.
    for (const server of this.#leased.keys()) if (!connections.has(server)) this.onDropped(server);
    if (stallReserve > 0 && (wasActive || waiters.queue.size > connections.openingCount))
      this.#tracker.sample(connections.holders, size, now);
    else this.#tracker.reset();
    if (this.isActive && !wasActive) for (const each of waiters.queue.all()) this.#deferBegin(each);
    if (wasActive && !this.isActive) this.#deps.onShrunk();
    if (wasActive || this.isActive) this.#rescan();
  }
}

/** A client that holds a connection, or that others wait for, could be part of the stall's cause. */
const isAlwaysEligible = ({ isInternal, hasPriority, holdsOther }: Borrower): boolean =>
  isInternal === true || hasPriority === true || holdsOther;
