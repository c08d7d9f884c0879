/** Compares a pool's connections and waiters with its limits. It opens and closes nothing. */
import type { PoolConnections } from "./connections/pool_connections.ts";
import type { ServerConnection } from "./connections/server_connection.ts";
import type { PoolCaps, PoolLimits } from "./pool_limits.ts";
import type { Waiters } from "./queue/waiters.ts";
import type { StallReserve } from "./stalls/stall_reserve.ts";

type CapacityDeps = {
  readonly connections: Readonly<PoolConnections>;
  readonly waiters: Pick<Waiters, "queue" | "since" | "backgroundCount" | "hasUrgent">;
  readonly stalls: Pick<StallReserve, "isActive" | "leasedCount" | "wantsConnection">;
  readonly listenConnections: { readonly size: number; readonly totalCount: number };
  readonly failures: { readonly isBackingOff: boolean };
  readonly caps: PoolCaps;
  clock(): number;
  limits(): PoolLimits;
};

export class PoolCapacity {
  readonly #deps: CapacityDeps;
  /** Whether a released connection may exceed a limit. Cached because every transaction reads it. */
  #mayHaveExcess = true;

  constructor(deps: CapacityDeps) {
    this.#deps = deps;
  }

  /** Whether the pool may add a spare connection. */
  get hasRoom(): boolean {
    const { connections, caps } = this.#deps;
    return connections.size < this.#deps.limits().size && caps.reachedLimit() === undefined;
  }

  /** The normal size, plus the connections that are leased from the stall reserve. */
  get #targetSize(): number {
    return this.#deps.limits().size + this.#deps.stalls.leasedCount;
  }

  /** How many more clients the pool's size and reserves could serve. */
  get room(): number {
    const { connections, stalls } = this.#deps;
    const { size, reserve, stallReserve } = this.#deps.limits();
    const max = size + reserve + (stalls.isActive ? stallReserve : 0);
    return max - connections.size + connections.idleCount;
  }

  /**
   * The connections above the size that are not closed on release. `isGroup`: the pool shares its size
   * with others, whose cap includes the whole stall reserve.
   */
  reserveAllowance(isGroup: boolean): number {
    const { reserve, stallReserve } = this.#deps.limits();
    return reserve + (isGroup ? stallReserve : this.#deps.stalls.leasedCount);
  }

  get isBelowTarget(): boolean {
    return this.#deps.connections.size < this.#targetSize || this.#deps.stalls.wantsConnection;
  }

  /** Whether the limits allow a connection for a waiter. An urgent waiter may exceed them. */
  get mayGrow(): boolean {
    const { connections, waiters } = this.#deps;
    const { reserve, reserveAfterMs } = this.#deps.limits();
    const { since } = waiters;
    const mayUseReserve = since !== undefined && this.#deps.clock() - since >= reserveAfterMs;
    if (this.isBelowTarget) return true;
    if (mayUseReserve && connections.size < this.#targetSize + reserve) return true;
    return waiters.hasUrgent && !connections.isConnecting && !this.isOversized;
  }

  /** An urgent waiter, a stall, a reload or a loan has left more connections than the pool may have. */
  get isOversized(): boolean {
    const { connections, stalls } = this.#deps;
    const { size, reserve, stallReserve } = this.#deps.limits();
    const max = size + reserve + (stalls.isActive ? stallReserve : stalls.leasedCount);
    return connections.size - Number(connections.isReplacing) > max;
  }

  /** Whether a released connection must be closed. */
  isExcess(server: ServerConnection): boolean {
    return this.#mayHaveExcess && (this.#deps.caps.mustClose(server) || this.isOversized);
  }

  /** Makes `isExcess` check the limits until the next tick. */
  expectExcess(): void {
    this.#mayHaveExcess = true;
  }

  /** Called once a second. */
  tick(): void {
    this.#mayHaveExcess = this.#deps.caps.isCapped() || this.isOversized;
  }

  /** Whether this pool, or one under the same cap, has an open connection. */
  get isServed(): boolean {
    return this.#deps.connections.hasOpen || this.#deps.caps.isServed();
  }

  /** Whether clients have all the connections that the limits allow. */
  get isExhausted(): boolean {
    return this.#deps.connections.idleCount === 0 && this.isServed && !this.hasRoom;
  }

  /** Whether a new request would wait for a release. */
  get wouldWait(): boolean {
    const { connections, waiters, failures, caps } = this.#deps;
    if (waiters.queue.size > connections.connectingCount) return true;
    if (connections.idleCount > 0) return false;
    return !this.isBelowTarget || failures.isBackingOff || !caps.canMakeRoom();
  }

  /** Whether it would wait for another client's connection. Background queries end soon. */
  get isFull(): boolean {
    if (!this.wouldWait) return false;
    const { connections, waiters } = this.#deps;
    const unserved = waiters.queue.size - waiters.backgroundCount - connections.connectingCount;
    if (unserved !== 0) return unserved > 0;
    for (const borrower of connections.holders.values()) if (borrower?.isBackground) return false;
    return true;
  }

  /** Connections in use, plus waiting clients. */
  get demand(): number {
    return this.#deps.connections.leasedCount + this.#deps.waiters.queue.size;
  }

  /** Whether another shared LISTEN connection would leave at least one for statements. */
  get mayAddListenConnection(): boolean {
    const { listenConnections, caps } = this.#deps;
    return (
      listenConnections.size + 1 < this.#deps.limits().baseSize && caps.mayAddListenConnection()
    );
  }

  /** Whether shared and dedicated LISTEN connections take more than half of a connection limit. */
  get exceedsListenQuota(): boolean {
    const { listenConnections, caps } = this.#deps;
    return (
      listenConnections.totalCount > this.#deps.limits().baseSize / 2 || caps.exceedsListenQuota()
    );
  }
}
