/** Adds connections to a pool: for waiters, min_pool_size, probes and logins. */
import { AuthenticationFailed } from "../../../../core/base/errors.ts";
import { isDenied, isTooManyConnections } from "../../../server/login_refused.ts";
import type { PoolCapacity } from "../pool_capacity.ts";
import type { PoolCaps, PoolLimits } from "../pool_limits.ts";
import type { OpenFailures } from "./open_failures.ts";
import type { PoolConnections } from "./pool_connections.ts";
import type { ServerConnection } from "./server_connection.ts";

/** How long a standby may reject all connections as too many before reads move elsewhere. */
const FULL_MS = 500;
/** Probe interval for a server that no client needs yet. */
const PROBE_MS = 5000;

/** The server of a pool. */
export interface PoolServer {
  open(): Promise<ServerConnection>;
  /** Watches an idle connection, and drops it if the server closes it. */
  watch(server: ServerConnection): void;
  /** Whether spare connections may be opened. */
  isServing(): boolean;
  /** min_pool_size applies only while the pool has clients and accepts new ones. */
  keepsMin(): boolean;
  /** Whether clients can do without this server. */
  isStandby(): boolean;
}

type GrowthDeps = {
  readonly server: PoolServer;
  readonly connections: PoolConnections;
  readonly failures: OpenFailures;
  readonly capacity: PoolCapacity;
  readonly queue: { readonly size: number };
  readonly listenConnections: { readonly size: number };
  readonly caps: Pick<PoolCaps, "mayOpen" | "makeRoom" | "onResize" | "admit">;
  clock(): number;
  limits(): PoolLimits;
  /** Assigns idle connections to waiters. */
  serve(): void;
  refuseWaiters(error: Error): void;
  onReplaced(server: ServerConnection): void;
};

export class PoolGrowth {
  readonly #deps: GrowthDeps;
  /** Incremented to invalidate connections that are still being opened. */
  #generation = 0;
  #probedAt = Number.NEGATIVE_INFINITY;

  constructor(deps: GrowthDeps) {
    this.#deps = deps;
  }

  /** Whether a waiter needs a new connection and the pool's limits allow it. */
  get wantsMore(): boolean {
    return this.#needsMore && this.#deps.capacity.mayGrow;
  }

  get #needsMore(): boolean {
    const { queue, connections, failures } = this.#deps;
    return queue.size > connections.connectingCount && !failures.isBackingOff;
  }

  openForNewWaiter(): void {
    if (this.#needsMore && this.#deps.capacity.isBelowTarget && !this.#awaitsPoll)
      this.#openIfAllowed();
  }

  /** A poll usually ends sooner than a login. Otherwise `openWanted` opens the connection. */
  get #awaitsPoll(): boolean {
    const { queue, connections } = this.#deps;
    return (
      queue.size === connections.connectingCount + 1 &&
      connections.borrowers.some(({ isPoll }) => isPoll)
    );
  }

  /** Opens a connection for a waiter, without using reserve_pool_size. */
  openBelowTarget(): void {
    if (this.#needsMore && this.#deps.capacity.isBelowTarget) this.#openIfAllowed();
  }

  openOneWanted(): void {
    if (this.wantsMore) this.#openIfAllowed();
  }

  /** Opens the reserve for all waiting clients at once, or one connection for an urgent waiter. */
  openWanted(): void {
    const { connections } = this.#deps;
    for (let before = -1; connections.size > before && this.wantsMore; this.#openIfAllowed())
      before = connections.size;
  }

  /** Whether min_pool_size would reopen a closed connection. */
  get wouldRefill(): boolean {
    return this.#deps.connections.size <= this.#deps.limits().min && this.#deps.server.keepsMin();
  }

  /** Opens connections up to min_pool_size. */
  fillTo(min: number): void {
    const { server, connections, failures, capacity } = this.#deps;
    if (!server.isServing() || !server.keepsMin() || isDenied(failures.refusal?.error)) return;
    while (connections.size < min && capacity.hasRoom) this.open();
  }

  /**
   * Whether the server is known to accept this pool's connections. If not, periodically tries to
   * open one.
   */
  probe(): boolean {
    const { server, connections, failures, capacity } = this.#deps;
    if (connections.hasOpen) return true;
    if (!capacity.hasRoom) return capacity.isServed && failures.refusal === undefined;
    const now = this.#deps.clock();
    if (connections.isConnecting || now < this.#probedAt + PROBE_MS || !server.isServing())
      return false;
    this.#probedAt = now;
    this.open();
    return false;
  }

  /** Like `probe`, but assumes that the server accepts connections until one has failed. */
  probeAfterFailure(): boolean {
    return !this.#deps.failures.hasFailed || this.probe();
  }

  #openIfAllowed(): void {
    if (this.#deps.caps.mayOpen()) this.open();
  }

  /** Opens a connection regardless of limits. If that succeeds, `replaced` is closed. */
  open(replaced?: ServerConnection): void {
    const { server, connections, queue, caps } = this.#deps;
    const generation = this.#generation;
    connections.connectingCount++;
    connections.isReplacing ||= replaced !== undefined;
    caps.onResize();
    const endConnecting = () => {
      connections.connectingCount--;
      if (replaced !== undefined) connections.isReplacing = false;
    };
    server.open().then(
      (opened) => {
        // While this one still counts, closing the other opens no further one.
        if (replaced !== undefined) this.#deps.onReplaced(replaced);
        endConnecting();
        const isNeeded = queue.size > 0 || server.isServing();
        if (!isNeeded || generation !== this.#generation) opened.backend.close();
        this.add(opened);
        if (opened.backend.closed) caps.admit();
      },
      (error: Error) => {
        endConnecting();
        caps.onResize();
        this.#onOpenFailed(error);
      },
    );
  }

  /** The connections that are being opened will be closed. */
  discardConnecting(): void {
    this.#generation++;
  }

  /** Adds a new connection, which the server may already have closed. */
  add(opened: ServerConnection): void {
    const { server, connections, failures, caps } = this.#deps;
    if (opened.backend.isRetired) opened.backend.close();
    if (!opened.backend.closed) {
      failures.clear();
      connections.newest = opened;
      connections.addIdle(opened);
      server.watch(opened);
    }
    caps.onResize();
    this.#deps.serve();
  }

  /**
   * Waiters stay queued if the pool has other connections or a full server may free one. Otherwise
   * they are rejected.
   */
  #onOpenFailed(error: Error): void {
    const { server, connections, failures, capacity, listenConnections } = this.#deps;
    const refusedMs = failures.record(error, this.#deps.clock());
    const shouldFailFast =
      refusedMs >= FULL_MS && !capacity.isServed && !connections.isConnecting && server.isStandby();
    const isReachable = error instanceof AuthenticationFailed;
    const hasOthers = connections.openCount > listenConnections.size;
    failures.isBackingOff =
      isReachable && (hasOthers || (isTooManyConnections(error) && !shouldFailFast));
    if (failures.isBackingOff) this.#deps.serve();
    else this.#deps.refuseWaiters(error);
  }

  /** Counts a login's connection until `endLogin`. False if the limits do not allow it. */
  tryBeginLogin(): boolean {
    const { connections, caps } = this.#deps;
    if (connections.size >= this.#deps.limits().size || !caps.makeRoom()) return false;
    connections.loginCount++;
    caps.onResize();
    return true;
  }

  endLogin(): void {
    const { connections, caps } = this.#deps;
    connections.loginCount--;
    caps.onResize();
    queueMicrotask(() => this.openWanted()); // the caller may first add its connection
  }

  /** Replaces a connection that its borrower has terminated. */
  replace(ended: ServerConnection, opened: ServerConnection): void {
    const { connections, caps } = this.#deps;
    connections.replace(ended, opened);
    caps.onResize();
    ended.backend.close();
  }
}
