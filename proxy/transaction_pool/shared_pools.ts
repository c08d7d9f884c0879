/** All pools for `pool_mode` transaction and statement, and their limits. */

import type { ServerPoolView } from "../../core/admin/view.ts";
import type { Log } from "../../core/base/ports.ts";
import { type ClusterState, isLive, type NodeId } from "../../core/base/state.ts";
import type { PoolSettings } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend } from "../backend/backend.ts";
import { cancelOn } from "../backend/cancel_keys.ts";
import { add, TRAFFIC } from "../stats/counter_arrays.ts";
import { withTimeoutOr } from "../util/timeout.ts";
import { CodeSummaries } from "./code/code_summaries.ts";
import { ImplicitCode } from "./code/implicit_code.ts";
import { ConnectionCaps } from "./connection_caps.ts";
import type { PoolLimits, ServerPool } from "./server_pool.ts";
import type { SharedStartup } from "./startup_settings.ts";
import { type PoolingEngine, UserPools } from "./user_pools.ts";

export type PoolEntry = {
  readonly node: NodeId;
  readonly pools: UserPools;
  readonly pool: ServerPool;
};

const CANCEL_WAIT_MS = 1000;

/**
 * CREATE DATABASE waits five seconds for other connections to its template to end. Clients keep one connection, as
 * the server may not accept their password again.
 */
const templateLimits = (limits: PoolLimits, clientCount: number): PoolLimits => ({
  ...limits,
  min: Math.min(clientCount, 1),
  idleMs: 1,
});

export class SharedPools {
  readonly #engine: PoolingEngine;
  readonly #log: Log;
  readonly #all = new Map<string, UserPools>();
  readonly #caps: ConnectionCaps;
  /** In-flight cancel requests. */
  readonly #cancels = new Set<Promise<void>>();

  constructor(engine: PoolingEngine, log: Log) {
    this.#engine = engine;
    this.#log = log;
    this.#caps = new ConnectionCaps(engine);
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
      const isTemplate = client.database === "template1";
      pools = new UserPools({
        ...client,
        startup,
        implicitCode: this.#implicitCodeOf(client.database),
        deps: {
          engine: this.#engine,
          log: this.#log,
          limits: () =>
            isTemplate ? templateLimits(this.#limits, pools?.clientCount ?? 0) : this.#limits,
          caps: this.#caps,
          isServing: (node) => this.#isServing(node, client.pool.name),
          cancel: (backend) => this.#cancel(backend),
        },
      });
      this.#all.set(startup.key, pools);
    }
    return pools;
  }

  #cancel(backend: Backend): void {
    const sent = cancelOn(backend, this.#engine.backendDeps, this.#log);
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

  #implicitCodeOf(database: string): ImplicitCode {
    for (const pools of this.#all.values())
      if (pools.database === database) return pools.implicitCode;
    return new ImplicitCode(
      () => this.#engine.steadyClock(),
      new CodeSummaries(this.#log, database),
    );
  }

  /** Cached per configuration, since every transaction reads them. */
  get #limits(): PoolLimits {
    const { config } = this.#engine;
    if (this.#cache?.config !== config) this.#cache = { config, limits: poolLimits(this.#engine) };
    return this.#cache.limits;
  }
  #cache: { readonly config: Config; readonly limits: PoolLimits } | undefined;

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
    return [...this.all()].map(({ node, pools, pool }) => ({
      node,
      database: pools.name,
      user: pools.user,
      clients: pools.clientCount,
      inUse: pool.leasedCount,
      idle: pool.idleCount,
      waiting: pool.waitingCount,
      longestWaitSeconds: Math.floor(now - (pool.waitingSince ?? now)) / 1000,
      timeouts: pool.timeouts,
      connections: [...pool.connections()].map(({ backend, openedAt }, at) => {
        return {
          pid: backend.processId,
          openedAt: startedAt + openedAt,
          isIdle: at < pool.idleCount,
        };
      }),
    }));
  }

  #isServing(node: NodeId, database: string): boolean {
    const now = this.#engine.state.nodes[node];
    return now !== undefined && isLive(now) && !this.#engine.gate.isPaused(database);
  }

  tick(): void {
    const { state, config } = this.#engine;
    for (const { pools, pool } of this.all()) {
      if (this.#engine.isClosing) closeSpare(pool, pools.clientCount);
      pool.tick();
      pool.listenConnections.tick(state, config);
      if (pool.waitedMs > 0) add(this.#engine.meters.of(pools.name), TRAFFIC.waitMs, pool.waitedMs);
      pool.waitedMs = 0;
    }
    for (const [key, pools] of this.#all) {
      if (!pools.isEmpty) continue;
      this.#all.delete(key);
      for (const pool of pools.pools) if (pool !== undefined) this.#caps.remove(pool);
    }
    this.#caps.tick();
  }

  /** Closes connections to nodes that are not in use. */
  publish(state: ClusterState): void {
    for (const { node, pool } of this.all()) {
      pool.listenConnections.publish(state);
      const now = state.nodes[node];
      if (now === undefined || !isLive(now)) pool.recycle();
    }
  }

  /** The primary has changed, and a promoted server reports other parameters than before. */
  clearLoginCache(): void {
    for (const pools of this.#all.values()) pools.clearLoginCache();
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
      for (const { isOutdated } of pool.connections()) if (isOutdated) return true;
    }
    return false;
  }

  /** The server processes of these connections. */
  *processes(): Generator<{ readonly node: NodeId; readonly pid: number }> {
    for (const { node, pool } of this.all()) {
      for (const { backend } of pool.connections()) yield { node, pid: backend.processId };
    }
  }
}

/** During shutdown, frees server connections that the new process of an upgrade may need. */
function closeSpare(pool: ServerPool, clientCount: number): void {
  if (clientCount === 0) pool.recycle();
  while (pool.idleCount > clientCount) pool.closeOneIdle();
}

function poolLimits({ config, limits }: Pick<PoolingEngine, "config" | "limits">): PoolLimits {
  return {
    size: limits.default_pool_size,
    min: limits.min_pool_size,
    reserve: limits.reserve_pool_size,
    reserveAfterMs: config.reserve_pool_timeout * 1000,
    waitMs: config.query_wait_timeout * 1000,
    idleMs: config.server_idle_timeout * 1000,
    checkMs: config.server_check_delay * 1000,
    lifeMs: config.server_lifetime * 1000,
  };
}
