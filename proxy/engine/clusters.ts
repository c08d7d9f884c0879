/** The cluster of pgpool.conf and the standalone servers in use. */

import type { ClusterState } from "../../core/base/state.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import { standaloneState } from "../../core/failover/servers/standalone.ts";
import type { EngineControl } from "../server/engine_control.ts";
import { ClusterEngine, type ClusterOptions, type ProcessServices } from "./cluster_engine.ts";

/** An unused server is kept at least this long, with its caches and its list of failed hosts. */
const SWEEP_TICKS = 60;

/** A standalone server's failures must not reach the control plane, which has its own node 0. */
const noControlPlane: EngineControl = {
  connected() {},
  reached() {},
  compareSettings() {},
  suspect() {},
  lost() {},
  disagreed: async () => ({ kind: "refused", why: "a standalone server cannot be detached" }),
  checkPrimary: async () => undefined,
  healthOf: () => ({ stats: undefined, isReachable: undefined }),
};

export class Clusters implements Iterable<ClusterEngine> {
  main: ClusterEngine;
  readonly #mainOptions: ClusterOptions;
  readonly #process: ProcessServices;
  /** A former main cluster has a symbol as its key, so no new client gets it. */
  readonly #standalone = new Map<string | symbol, ClusterEngine>();
  /** The clusters requested since the last sweep. */
  readonly #used = new Set<object | undefined>();
  #ticks = 0;

  constructor(process: ProcessServices, main: ClusterOptions) {
    this.#process = process;
    this.main = new ClusterEngine(process, main);
    this.#mainOptions = main;
  }

  /**
   * Starts with empty pools and caches after the cluster has moved. The previous
   * cluster keeps the old addresses for its remaining clients. Must precede its `reconfigure`.
   */
  replaceMain(state: ClusterState): void {
    const previous = this.main;
    const { counters } = previous;
    previous.retire(noControlPlane);
    this.#standalone.set(Symbol(), previous);
    const options = { ...this.#mainOptions, state, counters };
    this.main = new ClusterEngine(this.#process, options);
    this.main.changes?.clear("failover"); // memcached has the old server's results
  }

  /** Undefined selects the cluster of pgpool.conf. */
  of(server: PoolServer | undefined): ClusterEngine {
    if (server === undefined) return this.main;
    let cluster = this.#standalone.get(server.key);
    if (cluster === undefined) {
      const state = standaloneState(server, this.#process.timeOfDay());
      cluster = new ClusterEngine(this.#process, { server, state, control: noControlPlane });
      this.#standalone.set(server.key, cluster);
    }
    this.#used.add(cluster);
    return cluster;
  }

  get hasStandalone(): boolean {
    return this.#standalone.size > 0;
  }

  *[Symbol.iterator](): Iterator<ClusterEngine> {
    yield this.main;
    yield* this.#standalone.values();
  }

  /** Called once a second. */
  tick(): void {
    for (const cluster of this) cluster.tick();
    if (++this.#ticks % SWEEP_TICKS === 0 && this.hasStandalone) this.#discardUnused();
  }

  #discardUnused(): void {
    const { clients, pool } = this.#process;
    for (const users of [clients.loggingIn, clients.inSession, pool.idle()])
      for (const { cluster } of users) this.#used.add(cluster);
    for (const [key, cluster] of this.#standalone) {
      if (this.#used.has(cluster) || !cluster.sharedPools.all().next().done) continue;
      this.#standalone.delete(key);
      cluster.stop();
    }
    this.#used.clear();
  }
}
