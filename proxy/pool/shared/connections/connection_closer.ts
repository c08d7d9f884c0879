/** Closes a pool's connections: those that are lost, unused, expired or abandoned. */
import type { Borrower } from "../borrower.ts";
import type { PoolCapacity } from "../pool_capacity.ts";
import type { PoolCaps, PoolLimits } from "../pool_limits.ts";
import type { AbandonedConnections, Disconnect } from "./abandoned_connections.ts";
import type { PoolConnections } from "./pool_connections.ts";
import type { ServerConnection } from "./server_connection.ts";

type CloserDeps = {
  readonly connections: PoolConnections;
  readonly abandoned: AbandonedConnections;
  readonly capacity: Pick<PoolCapacity, "isOversized">;
  readonly caps: Pick<PoolCaps, "onResize">;
  check(server: ServerConnection): Promise<boolean>;
  /** Whether waiters may take the idle connections. */
  isIdleAwaited(): boolean;
  /** `waiter` has waited for that connection. */
  onDropped(server: ServerConnection, waiter: Borrower | undefined): void;
};

export class ConnectionCloser {
  readonly #deps: CloserDeps;

  constructor(deps: CloserDeps) {
    this.#deps = deps;
  }

  /** Removes a connection that is closed or must be closed. */
  drop(server: ServerConnection): void {
    const { connections, abandoned, caps } = this.#deps;
    abandoned.beforeClose(server);
    const waiter = connections.pins.takeWaiter(server);
    const wasPooled = connections.remove(server);
    server.backend.close();
    if (!wasPooled) return;
    caps.onResize();
    this.#deps.onDropped(server, waiter);
  }

  /**
   * The client disconnected mid-statement. The server would not notice a closed socket until the
   * statement ends, so the connection counts until then.
   */
  abandon(server: ServerConnection, disconnect?: Disconnect): void {
    this.#deps.abandoned.add(server, disconnect);
    if (server.isOutdated) this.drop(server);
    else server.backend.terminate(() => this.drop(server));
  }

  /** Checks an acquired connection that `needsCheck`. If the result is false it was dropped: acquire another. */
  async check(server: ServerConnection): Promise<boolean> {
    server.needsCheck = false;
    if (await this.#deps.check(server)) return true;
    // The others were probably dropped too, and each would cost another timeout.
    const unchecked = this.#deps.connections.idle.filter(({ needsCheck }) => needsCheck);
    for (const each of [...unchecked, server]) this.drop(each);
    return false;
  }

  /** Applies server_lifetime, server_idle_timeout and server_check_delay to idle connections. */
  checkIdleTimeouts({ min, idleMs, lifeMs, checkMs }: PoolLimits, now: number): void {
    const { connections, capacity } = this.#deps;
    for (const server of [...connections.idle]) {
      const isExpired = server.hasExpired(lifeMs, now);
      const isUnused = idleMs > 0 && now - server.idleSince > idleMs && connections.size > min;
      if (isExpired || isUnused || capacity.isOversized) this.drop(server);
      else server.needsCheck = checkMs > 0 && now - server.idleSince >= checkMs;
    }
  }

  /** Closes the matching connections: unused ones now, and the others on release. */
  expire(test: (server: ServerConnection) => boolean): void {
    const { connections, abandoned } = this.#deps;
    for (const server of connections.holders.keys()) if (test(server)) server.markOutdated();
    const unused = [...connections.idle, ...connections.pins.unused, ...abandoned];
    for (const server of unused.filter(test)) this.drop(server);
  }

  /** Expires the connections to replaced servers. */
  closeRetired(): void {
    this.expire(({ backend }) => backend.isRetired);
  }

  /** Refers to the connection that `closeOneIdle` would close. Undefined while clients wait for it. */
  get idleSince(): number | undefined {
    return this.#deps.isIdleAwaited() ? undefined : this.#deps.connections.idle[0]?.idleSince;
  }

  /** Closes the connection that has been idle longest, to make room for another pool. */
  closeOneIdle(): void {
    this.removeOneIdle()?.backend.close();
  }

  /** Like `closeOneIdle`, but the caller closes it. */
  removeOneIdle(): ServerConnection | undefined {
    const { connections, caps } = this.#deps;
    const [server] = connections.idle;
    if (server === undefined) return undefined;
    connections.remove(server);
    caps.onResize();
    return server;
  }
}
