/** The limits of one pool, and those that it shares with others. */
import type { ServerConnection } from "./connections/server_connection.ts";

/** Numbers of connections, and times in milliseconds; 0 is no limit. */
export type PoolLimits = {
  /** With workers, this one's share, including loans. It can be 0. */
  readonly size: number;
  /** `size` without loans. */
  readonly baseSize: number;
  /** The size for all workers together. */
  readonly totalSize: number;
  /** The lent connections that stalled statements hold in other workers. */
  readonly stalledLoan: number;
  readonly min: number;
  readonly reserve: number;
  readonly reserveAfterMs: number;
  /** Extra connections while stalled statements hold others. 0 disables the `StallReserve`. */
  readonly stallReserve: number;
  readonly waitMs: number;
  readonly maxWaiting: number;
  readonly idleMs: number;
  readonly lifeMs: number;
  readonly checkMs: number;
};

/** One pool's access to the limits of its database, user and server. */
export interface PoolCaps {
  isCapped(): boolean;
  /** Must be called whenever the pool's size changes. */
  onResize(): void;
  /**
   * Whether the pool may open a connection for a waiter, possibly evicting another pool's idle one.
   * If not, `PoolGrowth.open` is called when capacity is available.
   */
  mayOpen(): boolean;
  /** Like `mayOpen`, but the pool does not wait for capacity. */
  makeRoom(): boolean;
  /** Whether `makeRoom` would succeed. */
  canMakeRoom(): boolean;
  /** The parameter that allows the pool no spare connection, if any. */
  reachedLimit(): string | undefined;
  /** See `PoolCapacity.mayAddListenConnection`. */
  mayAddListenConnection(): boolean;
  /** See `PoolCapacity.exceedsListenQuota`. */
  exceedsListenQuota(): boolean;
  /** Whether a released connection must be closed in favor of another pool. */
  mustClose(server: ServerConnection): boolean;
  /** Whether a pool under one of its caps has an open connection, or other workers have its capacity. */
  isServed(): boolean;
  /** A client waits while the pool has no connection. */
  onStarved(): void;
  /** The pool closed a connection, so others may have room. */
  admit(): void;
}

export const noCaps: PoolCaps = {
  isCapped: () => false,
  onResize() {},
  mayOpen: () => true,
  makeRoom: () => true,
  canMakeRoom: () => true,
  reachedLimit: () => undefined,
  mayAddListenConnection: () => true,
  exceedsListenQuota: () => false,
  mustClose: () => false,
  isServed: () => false,
  onStarved() {},
  admit() {},
};
