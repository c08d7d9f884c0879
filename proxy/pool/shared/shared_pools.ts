/** The shared pools of one cluster. See `usesSharedPool`. */

import type { Log } from "../../../core/base/ports.ts";
import { type ClusterState, isLive, type NodeId } from "../../../core/base/state.ts";
import { withTimeoutOr } from "../../../core/base/timer.ts";
import type { PoolSettings } from "../../../core/config/pools/resolve.ts";
import type { ServerPoolView } from "../../../core/reports/view/view.ts";
import { PoolStates } from "../../isolation/pool_state.ts";
import type { Backend } from "../../server/backend.ts";
import { cancelOn } from "../../server/cancel_keys.ts";
import { backendViewOf } from "../../server/process_view.ts";
import { queryCatalog, queryIdle, withBackgroundConnection } from "./catalog_query.ts";
import { ConnectionCaps } from "./connection_caps.ts";
import { ServerHeadroom } from "./connections/server_headroom.ts";
import { LoginCapacity } from "./login/login_capacity.ts";
import type { SharedStartup } from "./login/startup_settings.ts";
import type { ServerPool } from "./server_pool.ts";
import { type PoolingEngine, UserPools } from "./user_pools.ts";

export type PoolEntry = {
  readonly node: NodeId;
  readonly pools: UserPools;
  readonly pool: ServerPool;
};

const CANCEL_WAIT_MS = 1000;

export class SharedPools {
  readonly #engine: PoolingEngine;
  readonly #log: Log;
  readonly #all = new Map<string, UserPools>();
  readonly #lastUsedAt = new WeakMap<UserPools, number>();
  readonly #states: PoolStates;
  readonly #caps: ConnectionCaps;
  readonly #headroom: ServerHeadroom;
  readonly #loginCapacity = new LoginCapacity();
  /** In-flight cancel requests. */
  readonly #cancels = new Set<Promise<unknown>>();

  constructor(engine: PoolingEngine, log: Log) {
    this.#engine = engine;
    this.#log = log;
    this.#caps = new ConnectionCaps(() => engine.steadyClock(), engine.process.others?.shares);
    const servingOn = (node: NodeId) =>
      this.#poolsOn(node).filter(({ pools }) => this.#isServing(node, pools.name));
    this.#headroom = new ServerHeadroom({
      clock: () => engine.steadyClock(),
      poolsOn: servingOn,
      query: (node, sql) =>
        queryIdle(
          servingOn(node).map(({ pools }) => pools),
          node,
          sql,
        ),
    });
    this.#states = new PoolStates({
      log,
      catalogOf: (database) => engine.relcache.catalogOf(database),
      query: (database, node, sql) => queryCatalog(() => this.#poolsOf(database), node, sql),
      isHeld: (database, node) =>
        this.#poolsOf(database).some(
          ({ settings, pools }) =>
            settings.mode !== "session" &&
            pools[node]?.connections.borrowers.some(({ isInternal }) => !isInternal),
        ),
    });
  }

  find({ key }: SharedStartup): UserPools | undefined {
    return this.#all.get(key);
  }

  of(
    startup: SharedStartup,
    client: { user: string; database: string; pool: PoolSettings },
  ): UserPools {
    let pools = this.#all.get(startup.key);
    if (pools === undefined) {
      pools = new UserPools({
        ...client,
        startup,
        deps: {
          engine: this.#engine,
          log: this.#log,
          caps: this.#caps,
          states: this.#states,
          loginCapacity: this.#loginCapacity,
          isServing: (node) => this.#isServing(node, client.pool.name),
          poolsOn: (node) => this.#poolsOn(node),
          withBackgroundConnection,
          cancel: (backend) => this.#cancel(backend),
        },
      });
      this.#all.set(startup.key, pools);
    }
    return pools;
  }

  #cancel(backend: Backend): void {
    const sent = cancelOn(backend, this.#engine, this.#log);
    this.#cancels.add(sent);
    void sent.then(() => this.#cancels.delete(sent));
  }

  /**
   * Called after the last disconnect. Resolves when cancel requests for running statements are
   * delivered.
   */
  async close(): Promise<void> {
    this.recycle(undefined);
    await withTimeoutOr(Promise.all(this.#cancels), CANCEL_WAIT_MS, []);
  }

  #poolsOf(database: string): readonly UserPools[] {
    return [...this.#all.values()].filter((pools) => pools.database === database);
  }

  #poolsOn(node: NodeId): readonly PoolEntry[] {
    return [...this.all()].filter((each) => each.node === node);
  }

  *all(): Generator<PoolEntry> {
    for (const pools of this.#all.values()) {
      for (const [node, pool] of pools.pools.entries()) {
        if (pool !== undefined) yield { node: node as NodeId, pools, pool };
      }
    }
  }

  /** For SHOW pool_server_pools. */
  view(): readonly ServerPoolView[] {
    const now = this.#engine.steadyClock();
    const startedAt = this.#engine.timeOfDay() - now;
    const { server } = this.#engine;
    return [...this.all()].map(({ node, pools, pool }) => ({
      server: server?.key,
      node,
      database: pools.name,
      user: pools.user,
      clients: pools.clientCount,
      size: pools.totalSize,
      inUse: pool.connections.leasedCount - internalCount(pool),
      pinned: pool.connections.borrowers.filter(({ isPinned }) => isPinned).length,
      idle: pool.connections.idleCount + internalCount(pool),
      connecting: pool.connections.size - pool.connections.leasedCount - pool.connections.idleCount,
      waiting: pool.waiters.count - pool.waiters.backgroundCount,
      waitingInternal: pool.waiters.internalCount - pool.waiters.backgroundCount,
      longestWaitSeconds: Math.floor(now - (pool.waiters.since ?? now)) / 1000,
      connections: [...pool.connections].map((connection, at) => {
        const { backend, openedAt, idleSince, isOutdated, state } = connection;
        return {
          ...backendViewOf(backend, server),
          openedAt: startedAt + openedAt,
          isIdle: at < pool.connections.idleCount,
          releasedAt: startedAt + idleSince,
          isOutdated,
          preparedStatements: state.preparedStatementCount,
        };
      }),
    }));
  }

  #isServing(node: NodeId, database: string): boolean {
    const now = this.#engine.state.nodes[node];
    return now !== undefined && isLive(now) && !this.#engine.gate.isPaused(database);
  }

  checkTimeouts(): void {
    const shares = this.#engine.process.others?.shares;
    for (const { pools } of this.#all.values())
      for (const pool of pools) {
        pool?.checkTimeouts();
        if (pool !== undefined && pool.waiters.count > 0) shares?.request(pool);
      }
  }

  tick(): void {
    const { state, config } = this.#engine;
    const now = this.#engine.clock();
    for (const { pools, pool } of this.all()) {
      if (this.#engine.process.isClosing) closeSpare(pool, pools.clientCount);
      pool.tick();
      pool.listenConnections.tick(state, config);
      if (pool.connections.leasedCount > 0)
        for (const server of pool.connections) server.acquiredAt(now);
    }
    const databases = new Set<string>();
    for (const [key, pools] of this.#all) {
      if (!pools.isEmpty || !this.#lastUsedAt.has(pools)) this.#lastUsedAt.set(pools, now);
      if (!pools.isEmpty || this.#keepsEmpty(pools, now)) {
        pools.state.tick();
        databases.add(pools.database);
        continue;
      }
      this.#all.delete(key);
      for (const pool of pools.pools) if (pool !== undefined) this.#caps.remove(pool);
    }
    this.#states.tick(databases);
    this.#caps.tick();
    if (!this.#engine.process.isClosing) for (const { id } of state.nodes) this.#headroom.tick(id);
  }

  /** PAUSE closes all connections, but logins need the pool's cache. Failed logins leave no pool. */
  #keepsEmpty(pools: UserPools, now: number): boolean {
    const { config, gate } = this.#engine;
    if (!pools.hasLoggedIn) return false;
    const idleMs = now - (this.#lastUsedAt.get(pools) ?? now);
    return gate.isPaused(pools.name) || idleMs < config.pool_idle_timeout * 1000;
  }

  /** Closes connections to nodes that are not in use. */
  publish(state: ClusterState): void {
    for (const { node, pool } of this.all()) {
      pool.listenConnections.publish(state);
      const now = state.nodes[node];
      if (now === undefined || !isLive(now)) pool.recycle();
    }
  }

  /** The next logins need a server, as after a promotion, which changes the reported parameters. */
  clearLoginCache(database?: string): void {
    for (const pools of this.#all.values())
      if (database === undefined || pools.name === database) pools.clearLoginCache();
  }

  /** Closes idle connections to a database (undefined: all) now, and active ones on release. */
  recycle(database: string | undefined): void {
    for (const { pools, pool } of this.all()) {
      if (database === undefined || pools.name === database) pool.recycle();
    }
  }

  /** Roles have changed, so the next client of each role must log in to a server. */
  invalidateAccess(): void {
    for (const pools of this.#all.values()) pools.invalidateAccess();
  }

  /** Whether connections marked by `recycle` are still in use. */
  hasOutdated(database: string | undefined): boolean {
    for (const { pools, pool } of this.all()) {
      if (database !== undefined && pools.name !== database) continue;
      for (const { isOutdated } of pool.connections) if (isOutdated) return true;
    }
    return false;
  }

  /** The server processes of these connections. */
  *processes(): Generator<{ readonly node: NodeId; readonly pid: number }> {
    for (const { node, pool } of this.all()) {
      for (const { backend } of pool.connections) yield { node, pid: backend.processId };
    }
  }
}

/** Brief internal queries, such as the poll of the catalogs, do not count as use. */
const internalCount = ({ connections }: ServerPool): number =>
  connections.borrowers.filter(({ isInternal }) => isInternal).length;

const SPARE_IDLE_MS = 1000;

/** During shutdown, frees server connections that the new process of an upgrade may need. */
function closeSpare(pool: ServerPool, clientCount: number): void {
  if (clientCount === 0) pool.recycle();
  // One stays open, since the server may no longer accept the login.
  const { now } = pool;
  while (pool.connections.idleCount > 1 && now - (pool.closer.idleSince ?? now) >= SPARE_IDLE_MS)
    pool.closer.closeOneIdle();
}
