/**
 * Tracks which connections to one database have state from before a migration. A client that connects
 * afterwards never gets one, as without a pooler. For other clients they are replaced gradually.
 */
import { isDeepStrictEqual } from "node:util";
import { BackendRefused } from "../../core/auth/client.ts";
import type { Log } from "../../core/base/ports.ts";
import type { NodeId } from "../../core/base/state.ts";
import { isPermissionDenied } from "../server/internal_query.ts";
import type { CatalogDialect } from "./catalog_dialect.ts";
import { isUnsupported } from "./catalog_errors.ts";
import { type CatalogQuery, type CatalogRead, runRead } from "./catalog_read.ts";
import { type CompiledDependencies, readCompiledDependencies } from "./compiled_dependencies.ts";
import { AmbiguousTypes, causeOfReplacement } from "./compiled_facts.ts";
import { PlanChecksumCache } from "./plan_checksum_cache.ts";
import { SnapshotCache } from "./snapshot_cache.ts";

/** Stale connections are closed at times that are spread over this period. */
const REPLACEMENT_PERIOD_MS = 10_000;
/** The average interval of login checks grows with their cost, which limits them to a few percent of a CPU. */
const INTERVAL_MIN_MS = 100;
const INTERVAL_MAX_MS = 5000;
const ROWS_PER_INTERVAL_MS = 10;
/** Without functions, types or extensions, a database must get two migrations to have stale state. */
const EMPTY_INTERVAL_MS = 1000;
/** How far checks may be ahead of that average, so that each login checks while they are rare. */
const BURST_MS = 2000;
const RETRY_AFTER_REFUSAL_MS = 60_000;
/** The pause after another error, relative to the time that the check took. */
const RETRY_FACTOR = 10;
const NEVER = Number.NEGATIVE_INFINITY;

export interface MigrationMonitorDeps {
  readonly database: string;
  readonly log: Pick<Log, "write"> | undefined;
  readonly dialect: CatalogDialect;
  /** Incremented on possible DDL. */
  generation(): number;
  primary(): NodeId | undefined;
  /** Only shared pools keep plans: a session's reset discards them. */
  hasSharedPools(): boolean;
}

type Connection = { readonly node: NodeId; readonly openedAt: number };

/** Times are from `performance.now()`, like `Backend.openedAt`. */
class NodeState {
  dependencies: CompiledDependencies | undefined;
  readonly cache = new SnapshotCache<CompiledDependencies>(() => performance.now());
  readonly plans = new PlanChecksumCache();
  /** When the read of `dependencies` started. */
  readAt = NEVER;
  generation = -1;
  retryAt = NEVER;
  /** When the next login would check if checks kept to their average interval. */
  nextLoginCheckAt = NEVER;
  /** Connections that were opened earlier are stale. */
  staleBefore = NEVER;
  /** Clients that connected earlier did so before the migration. */
  migratedAfter = NEVER;
  /** A standby has not replayed the primary's last migration. */
  isBehind = false;
  loginCheck: Promise<void> | undefined;
  isPolling = false;
}

export class MigrationMonitor {
  readonly #deps: MigrationMonitorDeps;
  /** By node id. */
  readonly #nodes: (NodeState | undefined)[] = [];
  /** Incremented when cached plans may be outdated. */
  planVersion = 0;
  ambiguousTypes: AmbiguousTypes | undefined;

  constructor(deps: MigrationMonitorDeps) {
    this.#deps = deps;
  }

  #stateOf(node: NodeId): NodeState {
    this.#nodes[node] ??= new NodeState();
    return this.#nodes[node];
  }

  // ---------------------------------------------------------------- connections

  isStale({ node, openedAt }: Connection): boolean {
    return openedAt < this.#stateOf(node).staleBefore;
  }

  hasStale(connections: readonly (Connection | undefined)[]): boolean {
    for (const each of connections) if (each !== undefined && this.isStale(each)) return true;
    return false;
  }

  /** Whether a client that connected at this time may use the connection. */
  mayServe(connection: Connection, connectedAt: number): boolean {
    return !this.isStale(connection) || connectedAt < this.#stateOf(connection.node).migratedAfter;
  }

  /** Whether the connection is stale, and its turn to be closed has come. */
  mustClose(connection: Connection): boolean {
    if (!this.isStale(connection)) return false;
    // The fraction of a millisecond is as good as a random number.
    const delayMs = (connection.openedAt % 1) * REPLACEMENT_PERIOD_MS;
    return performance.now() >= this.#stateOf(connection.node).staleBefore + delayMs;
  }

  // ---------------------------------------------------------------- checks

  /** Whether DDL has passed through pgpool since the last check. */
  hasUncheckedDdl(node: NodeId): boolean {
    const { generation, retryAt } = this.#stateOf(node);
    return generation !== this.#deps.generation() && performance.now() >= retryAt;
  }

  isBehind(node: NodeId): boolean {
    return this.#stateOf(node).isBehind;
  }

  /** Checks through a connection that a login holds. Concurrent logins share checks. */
  async checkForLogin(node: NodeId, query: CatalogQuery): Promise<void> {
    const state = this.#stateOf(node);
    const [loginAt, generation] = [performance.now(), this.#deps.generation()];
    while (state.loginCheck !== undefined) await state.loginCheck.catch(() => {});
    const interval = intervalMs(state);
    const sharedMs = state.nextLoginCheckAt - loginAt > BURST_MS ? interval : 0;
    const isRecent = loginAt - state.readAt <= sharedMs;
    if ((isRecent && state.generation >= generation) || loginAt < state.retryAt) return;
    const aheadMs = Math.min(Math.max(state.nextLoginCheckAt - loginAt, 0), BURST_MS);
    state.nextLoginCheckAt = loginAt + aheadMs + interval;
    state.loginCheck = this.#check(node, query).finally(() => {
      state.loginCheck = undefined;
    });
    await state.loginCheck;
  }

  /** Called once a second while the node is busy, and otherwise before its next use. */
  async poll(node: NodeId, query: CatalogQuery): Promise<void> {
    const state = this.#stateOf(node);
    const now = performance.now();
    const isRecent = now - state.readAt < intervalMs(state);
    if (state.isPolling || now < state.retryAt || (isRecent && !this.hasUncheckedDdl(node))) return;
    state.isPolling = true;
    await this.#check(node, query).finally(() => {
      state.isPolling = false;
    });
  }

  async #check(node: NodeId, query: CatalogQuery): Promise<void> {
    const state = this.#stateOf(node);
    const [startedAt, generation] = [performance.now(), this.#deps.generation()];
    try {
      const dependencies = await runRead(this.#read(state), this.#deps.dialect.on(query));
      if (state.plans.install(dependencies.plans, startedAt)) this.planVersion++;
      if (startedAt < state.readAt) return;
      this.#install(node, dependencies);
      state.readAt = startedAt;
      state.generation = generation;
    } catch (error) {
      // Logins must not keep waiting for an unresponsive standby.
      if (state.isBehind) state.retryAt = performance.now() + INTERVAL_MAX_MS;
      if (!(error instanceof BackendRefused)) throw error;
      // A check that times out must not delay each login.
      const now = performance.now();
      const isPersistent = isPermissionDenied(error) || isUnsupported(error);
      state.retryAt =
        now + (isPersistent ? RETRY_AFTER_REFUSAL_MS : (now - startedAt) * RETRY_FACTOR);
    }
  }

  #read(state: NodeState): CatalogRead<CompiledDependencies> {
    const { cache, plans } = state;
    const isAfterDdl = this.#deps.generation() !== state.generation;
    const needsPlans = this.#deps.hasSharedPools();
    // After a failover, the snapshot may be that of another server.
    if (isAfterDdl || (needsPlans && cache.last?.plans === undefined)) cache.last = undefined;
    return cache.read(() =>
      readCompiledDependencies(
        state.dependencies,
        needsPlans && plans.begin(performance.now(), isAfterDdl),
      ),
    );
  }

  #install(node: NodeId, after: CompiledDependencies): void {
    const state = this.#stateOf(node);
    const before = state.dependencies;
    const primary = this.#deps.primary() ?? node;
    const ofPrimary = this.#stateOf(primary).dependencies;
    state.dependencies = after;
    const isSame =
      after.declarations === before?.declarations &&
      isDeepStrictEqual(after.candidates, before.candidates);
    if (!isSame && (node === primary || ofPrimary === undefined))
      this.ambiguousTypes = AmbiguousTypes.of(after);
    if (before === undefined) return;
    const cause = causeOfReplacement(before, after);
    if (cause !== undefined) {
      const { database, log } = this.#deps;
      log?.write(
        "LOG",
        `replacing pooled connections to database "${database}" on DB node ${node}`,
        {
          detail: cause,
        },
      );
      // A standby may replay the migration before its next check.
      for (const other of node === primary ? this.#nodes : [state]) {
        if (other === undefined) continue;
        other.dependencies ??= before;
        markStale(other, state.readAt);
        other.isBehind = other !== state;
      }
    }
    if (node !== primary && ofPrimary !== undefined)
      state.isBehind = causeOfReplacement(after, ofPrimary) !== undefined;
  }
}

function markStale(state: NodeState, migratedAfter: number): void {
  const now = performance.now();
  // Connections from before the previous migration may remain.
  const isReplacing = state.isBehind || now < state.staleBefore + REPLACEMENT_PERIOD_MS;
  if (!isReplacing) state.migratedAfter = migratedAfter;
  state.staleBefore = now;
}

function intervalMs({ dependencies, plans }: NodeState): number {
  if (dependencies === undefined) return 0;
  const { size, declarations, extensions } = dependencies;
  const isEmpty = !declarations.hasFunctions && !plans.hasObjects && extensions.length <= 1;
  if (isEmpty) return EMPTY_INTERVAL_MS;
  return Math.min(Math.max(size / ROWS_PER_INTERVAL_MS, INTERVAL_MIN_MS), INTERVAL_MAX_MS);
}
