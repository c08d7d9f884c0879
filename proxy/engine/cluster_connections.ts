import type { Clock } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import { primaryOrMain } from "../../core/base/state.ts";
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import type { OtherEngines } from "../client/signals/other_engines.ts";
import { type BackendSet, isComplete } from "../pool/backend_set.ts";
import type { SharedPools } from "../pool/shared/shared_pools.ts";
import type { Pool } from "../pool/slots/pool.ts";
import type { SlowStandbys } from "../pool/slow_standbys.ts";
import type { Backend } from "../server/backend.ts";
import type { EngineControl } from "../server/engine_control.ts";
import type { Clients } from "./clients.ts";

interface ConnectionProcess {
  readonly pool: Pool;
  readonly clients: Clients;
  readonly others: OtherEngines | undefined;
  readonly isClosing: boolean;
  readonly clock: Clock;
}

/** Also identifies the cluster's clients and connections. */
interface ConnectedCluster {
  readonly server: PoolServer | undefined;
  readonly state: ClusterState;
  readonly control: EngineControl;
  readonly sharedPools: SharedPools;
  readonly slowStandbys: SlowStandbys;
}

/**
 * A longer session may have reloaded its role after ALTER ROLE, hiding the change from
 * `AccessValidator`. Its connections are not reused; reconnecting is comparatively cheap.
 */
const LONG_SESSION_MS = 60_000;

export class ClusterConnections {
  readonly #process: ConnectionProcess;
  readonly #cluster: ConnectedCluster;

  constructor(process: ConnectionProcess, cluster: ConnectedCluster) {
    this.#process = process;
    this.#cluster = cluster;
  }

  /** Whether a client may use these connections now. */
  isUsable({ backends, loginInfo, isRetired, cluster }: BackendSet): boolean {
    // A reload may have given the pool another server.
    if (isRetired || cluster !== this.#cluster) return false;
    // Only that server is checked before reuse, so another server's parameters may be stale.
    if (loginInfo !== undefined && loginInfo.node !== primaryOrMain(this.#cluster.state))
      return false;
    if (loginInfo?.migrations?.hasStale(backends)) return false;
    return isComplete(backends, this.#cluster.state, (node) =>
      this.#cluster.slowStandbys.isSlow(node),
    );
  }

  release(set: BackendSet): void {
    set.cluster = this.#cluster;
    const now = this.#process.clock();
    const isLong = now - set.acquiredAt >= LONG_SESSION_MS;
    const isOutdated =
      set.isOutdated || isLong || set.loginInfo === undefined || set.hasUserChanged;
    if (
      this.#process.isClosing ||
      isOutdated ||
      !this.isUsable(set) ||
      !this.#process.pool.release(set, now)
    ) {
      this.discard(set);
      return;
    }
    const lost = ({ node }: Backend) => {
      this.discard(set);
      this.#cluster.control.lost(node, "shutdown", "an idle connection was closed by the server");
    };
    for (const backend of set.backends) backend?.watchIdle(lost);
  }

  closeRetired(): void {
    for (const set of this.#process.pool.removeIdle((each) => each.isRetired)) set.close();
    for (const { pool } of this.#cluster.sharedPools.all()) pool.closer.closeRetired();
    this.#process.clients.each((client) => this.#owns(client) && client.servers.closeRetired());
  }

  /** The names under which clients use a server's database. */
  poolNamesOf(database: string): ReadonlySet<string> {
    const names = new Set<string>();
    for (const { identity } of this.#sets())
      if (identity.database === database) names.add(identity.pool.name);
    for (const { pools } of this.#cluster.sharedPools.all())
      if (pools.database === database) names.add(pools.name);
    return names;
  }

  discard(set: BackendSet): void {
    this.#process.pool.remove(set);
    set.close();
  }

  /**
   * The node on which this pid serves a pgpool connection. If pids collide across hosts the primary
   * wins, since clients see its pids.
   */
  nodeOfPid(pid: number): NodeId | undefined {
    const preferred = primaryOrMain(this.#cluster.state);
    let found: NodeId | undefined;
    for (const { node, pid: processId } of this.serverProcesses()) {
      if (processId !== pid) continue;
      if (node === preferred) return preferred;
      found ??= node;
    }
    return found ?? (this.#cluster.server ? undefined : this.#process.others?.nodeOfPid(pid));
  }

  /** The server processes of pgpool's connections. */
  *serverProcesses(): Generator<{ readonly node: NodeId; readonly pid: number }> {
    yield* this.#cluster.sharedPools.processes();
    for (const { backends } of this.#sets()) {
      for (const backend of backends) {
        if (backend === undefined || backend.closed) continue;
        yield { node: backend.node, pid: backend.processId };
      }
    }
  }

  #owns({ cluster }: { readonly cluster: unknown }): boolean {
    return cluster === this.#cluster;
  }

  *#sets(): Generator<BackendSet> {
    for (const login of this.#process.clients.loggingIn)
      if (this.#owns(login) && login.set !== undefined) yield login.set;
    for (const client of this.#process.clients.inSession) if (this.#owns(client)) yield client.set;
    for (const set of this.#process.pool.idle()) if (this.#owns(set)) yield set;
  }

  /** Closes the idle connections that the current cluster state has made unusable. */
  closeUnusable(): void {
    const isUnusable = (set: BackendSet) => this.#owns(set) && !this.isUsable(set);
    for (const set of this.#process.pool.removeIdle(isUnusable)) set.close();
  }
}
