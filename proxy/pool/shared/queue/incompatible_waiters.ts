/**
 * Serves a queue whose first waiter has no compatible idle connection: lets others overtake it, and
 * replaces connections for waiters that cannot expect a compatible one soon.
 */
import { isTooManyConnections } from "../../../server/login_refused.ts";
import type { Borrower } from "../borrower.ts";
import { canAssign, lastAssignableIndex } from "../connections/connection_choice.ts";
import type { ConnectionCloser } from "../connections/connection_closer.ts";
import type { OpenFailures } from "../connections/open_failures.ts";
import type { PoolConnections } from "../connections/pool_connections.ts";
import type { PoolGrowth } from "../connections/pool_growth.ts";
import type { PoolCapacity } from "../pool_capacity.ts";
import type { PoolCaps, PoolLimits } from "../pool_limits.ts";
import type { WaitQueue } from "./wait_queue.ts";
import { LONG_WAIT_MS, OVERTAKERS_MAX } from "./waiters.ts";

/** How long others may overtake a waiter. This limits the rate of replacements. */
const OVERTAKE_TIMEOUT_MS = 50;

type IncompatibleWaitersDeps = {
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
  onOvertakeTimeout(): void;
};

export class IncompatibleWaiters {
  readonly #deps: IncompatibleWaitersDeps;
  /** The first waiter that others have overtaken. */
  #overtaken: { readonly borrower: Borrower; readonly until: number } | undefined;
  #overtakeTimer: ReturnType<typeof setTimeout> | undefined;

  constructor(deps: IncompatibleWaitersDeps) {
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
      if (++unserved <= connections.connectingCount) continue;
      if (failures.isBackingOff) this.#serveWithoutConnecting(borrower);
      else if (capacity.hasRoom) continue;
      else if (this.#mayOvertake(borrower) && (this.#hasLeasedFor(borrower) || mayServeOther()))
        continue;
      else if (!this.#tryGrantKept(borrower)) this.#replaceIdle();
    }
  }

  /** The server refuses new connections. On an incompatible one, only statements that could tell fail. */
  #serveWithoutConnecting(borrower: Borrower): void {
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
    } else if (!isFull || now - refusal.since >= LONG_WAIT_MS) this.#deps.tryGrant(borrower, at);
  }

  /** Waiters time out one at a time, so that a long queue does not replace all connections. */
  #mayOvertake(borrower: Borrower): boolean {
    const overtaken = this.#overtaken;
    const now = this.#deps.clock();
    if (overtaken !== undefined && this.#deps.queue.has(overtaken.borrower))
      return overtaken.borrower !== borrower || now < overtaken.until;
    this.#overtaken = { borrower, until: now + OVERTAKE_TIMEOUT_MS };
    this.#overtakeTimer ??= setTimeout(this.#deps.onOvertakeTimeout, OVERTAKE_TIMEOUT_MS + 1);
    this.#overtakeTimer.refresh();
    return true;
  }

  #hasLeasedFor(borrower: Borrower): boolean {
    for (const [server, holder] of this.#deps.connections.holders)
      if (holder !== undefined && canAssign(server, borrower, this.#deps.clock())) return true;
    return false;
  }

  /** Also grants a connection that is kept for others. */
  #tryGrantKept(borrower: Borrower): boolean {
    const at = lastAssignableIndex(this.#deps.connections.idle, borrower, Infinity);
    return this.#deps.tryGrant(borrower, at);
  }

  /** The server may refuse the new connection, so few are at stake at a time, and never the last one. */
  #replaceIdle(): void {
    const { connections, growth, closer, caps } = this.#deps;
    const [server] = connections.idle;
    if (server === undefined || connections.connectingCount >= this.#deps.limits().size / 4) return;
    if (connections.openCount > 1 || caps.reachedLimit() !== undefined) closer.drop(server);
    else if (!connections.isConnecting) growth.open(server);
  }
}
