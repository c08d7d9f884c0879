/**
 * Serves a queue whose first waiter no idle connection suits: lets others pass it, and replaces
 * connections for waiters that cannot expect a suitable one soon.
 */
import { isTooManyConnections } from "../../../server/login_refused.ts";
import type { Borrower } from "../borrower.ts";
import { lastSuitableIndex, suits } from "../connections/connection_choice.ts";
import type { ConnectionCloser } from "../connections/connection_closer.ts";
import type { OpenFailures } from "../connections/open_failures.ts";
import type { PoolConnections } from "../connections/pool_connections.ts";
import type { PoolGrowth } from "../connections/pool_growth.ts";
import type { PoolCapacity } from "../pool_capacity.ts";
import type { PoolCaps, PoolLimits } from "../pool_limits.ts";
import type { WaitQueue } from "./wait_queue.ts";
import { OVERTAKERS_MAX, STALLED_MS } from "./waiters.ts";

/** How long others may pass a waiter. This limits the rate of replacements. */
const PATIENCE_MS = 50;

type UnsuitedDeps = {
  readonly queue: Pick<WaitQueue<Borrower>, "leading" | "has">;
  readonly connections: Readonly<PoolConnections>;
  readonly failures: OpenFailures;
  readonly capacity: Pick<PoolCapacity, "hasRoom">;
  readonly growth: Pick<PoolGrowth, "open">;
  readonly closer: Pick<ConnectionCloser, "drop">;
  readonly caps: Pick<PoolCaps, "reachedLimit">;
  clock(): number;
  limits(): PoolLimits;
  /** May drop idle connections even if it fails. */
  tryGrant(borrower: Borrower, idleIndex: number): boolean;
  onPatienceEnded(): void;
};

export class UnsuitedWaiters {
  readonly #deps: UnsuitedDeps;
  /** The first waiter that idle connections have passed over. */
  #passed: { readonly borrower: Borrower; readonly until: number } | undefined;
  #patienceTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(deps: UnsuitedDeps) {
    this.#deps = deps;
  }

  serve(): void {
    const { queue, connections, failures, capacity } = this.#deps;
    let unserved = 0;
    const leading = queue.leading(OVERTAKERS_MAX);
    const mayServeOther = () =>
      leading.some((each) => queue.has(each) && connections.bestIdleIndex(each) >= 0);
    for (const borrower of leading) {
      if (connections.idleCount === 0) return;
      if (!queue.has(borrower)) continue;
      if (this.#deps.tryGrant(borrower, connections.bestIdleIndex(borrower))) continue;
      if (++unserved <= connections.openingCount) continue;
      if (failures.isBackingOff) this.#serveWithoutOpening(borrower);
      else if (capacity.hasRoom) continue;
      else if (this.#isPatient(borrower) && (this.#hasLeasedFor(borrower) || mayServeOther()))
        continue;
      else if (!this.#tryGrantKept(borrower)) this.#replaceIdle();
    }
  }

  /** The server refuses new connections. On an unfit one, only statements that could tell fail. */
  #serveWithoutOpening(borrower: Borrower): void {
    const { connections, failures, closer } = this.#deps;
    const { refusal } = failures;
    const now = this.#deps.clock();
    if (this.#tryGrantKept(borrower)) return;
    const [oldest] = connections.idle;
    if (oldest === undefined) return;
    const at = connections.idle.findLastIndex((server) => server.mayServe(borrower));
    const isFull = refusal !== undefined && isTooManyConnections(refusal.error);
    // One attempt to make room. Another application may take it.
    if (at < 0 || (isFull && !failures.hasMadeRoom && connections.openCount > 1)) {
      failures.hasMadeRoom = true;
      closer.drop(oldest);
    } else if (!isFull || now - refusal.since >= STALLED_MS) this.#deps.tryGrant(borrower, at);
  }

  /** Waiters run out of patience one at a time, so that a long queue does not replace all connections. */
  #isPatient(borrower: Borrower): boolean {
    const passed = this.#passed;
    const now = this.#deps.clock();
    if (passed !== undefined && this.#deps.queue.has(passed.borrower))
      return passed.borrower !== borrower || now < passed.until;
    this.#passed = { borrower, until: now + PATIENCE_MS };
    this.#patienceTimer ??= setTimeout(this.#deps.onPatienceEnded, PATIENCE_MS + 1);
    this.#patienceTimer.refresh();
    return true;
  }

  #hasLeasedFor(borrower: Borrower): boolean {
    for (const [server, holder] of this.#deps.connections.holders)
      if (holder !== undefined && suits(server, borrower, this.#deps.clock())) return true;
    return false;
  }

  /** Also grants a connection that is kept for others. */
  #tryGrantKept(borrower: Borrower): boolean {
    const at = lastSuitableIndex(this.#deps.connections.idle, borrower, Infinity);
    return this.#deps.tryGrant(borrower, at);
  }

  /** The server may refuse the new connection, so few are at stake at a time, and never the last one. */
  #replaceIdle(): void {
    const { connections, growth, closer, caps } = this.#deps;
    const [server] = connections.idle;
    if (server === undefined || connections.openingCount >= this.#deps.limits().size / 4) return;
    if (connections.openCount > 1 || caps.reachedLimit() !== undefined) closer.drop(server);
    else if (!connections.isOpening) growth.open(server);
  }
}
