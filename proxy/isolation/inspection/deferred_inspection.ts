/**
 * In session mode no other client sees the connection to the primary, so the state that stored code
 * may leave there is inspected only when the client needs another connection.
 */

import type { PgpoolError } from "../../../core/base/errors.ts";
import { isLive, type NodeId, primaryOrMain } from "../../../core/base/state.ts";
import { checkExecutedFunctions, SettingsLost } from "../../pool/replay_settings.ts";
import type { PrimaryOnlyState } from "../../routing/executed_functions.ts";
import type { Session } from "../../session/session.ts";
import type { ConnectionState } from "../connection_state.ts";
import type { PoolContext } from "../pool_context.ts";
import type { SessionStateTracker } from "./session_state_tracker.ts";

interface SessionModeClient {
  readonly host: {
    readonly session: Session;
    readonly input: { readonly awaitsMove: boolean };
    terminate(error: PgpoolError): void;
  };
  readonly pool: PoolContext;
  retains(node: NodeId): boolean;
  connectionOf(node: NodeId): ConnectionState | undefined;
}

type Uninspected = {
  readonly node: NodeId;
  readonly connection: ConnectionState;
  /** Records the functions that ran on `connection`. */
  readonly routing: PrimaryOnlyState;
  /** A failed inspection is not retried. */
  isRequested: boolean;
};

export class DeferredInspection {
  readonly #client: SessionModeClient;
  #uninspected: Uninspected | undefined;
  /** Never reset: a standby read may come in a transaction, when the primary cannot be inspected. */
  #readsOnStandby = false;

  constructor(client: SessionModeClient) {
    this.#client = client;
  }

  inherit(previous: DeferredInspection): void {
    this.#uninspected = previous.#uninspected;
  }

  /** Whether a deferred inspection must run as soon as the connection is idle. */
  get isDue(): boolean {
    const uninspected = this.#uninspected;
    return uninspected?.isRequested === false && !this.isLost && !this.#mayDefer(uninspected.node);
  }

  /** Whether the connection was lost before its inspection. */
  get isLost(): boolean {
    const uninspected = this.#uninspected;
    if (uninspected === undefined) return false;
    return this.#client.connectionOf(uninspected.node) !== uninspected.connection;
  }

  #mayDefer(node: NodeId): boolean {
    const { host, pool } = this.#client;
    if (this.#readsOnStandby || host.input.awaitsMove || pool.engine.process.isClosing)
      return false;
    // The query cache must know of temporary tables before the next read.
    if (pool.engine.config.memory_cache_enabled) return false;
    const { cluster } = host.session.router;
    const state = cluster.nodes[node];
    const isPrimary = state !== undefined && isLive(state) && primaryOrMain(cluster) === node;
    return isPrimary && this.#client.retains(node);
  }

  /** Requests a due inspection, or defers a new one. Must precede the release decision. */
  onIdle(
    node: NodeId,
    connection: ConnectionState,
    tracker: SessionStateTracker | undefined,
  ): void {
    const { host } = this.#client;
    if (this.#uninspected?.connection === connection && this.isDue) {
      this.#uninspected.isRequested = true;
      tracker?.requireInspection(node);
      return;
    }
    if (!tracker?.isDeferrable(node) || connection.hasParameterDrift || !this.#mayDefer(node))
      return;
    tracker.defer(node);
    connection.onInspectionDeferred();
    if (this.#uninspected?.isRequested === false) return;
    const { router } = host.session;
    this.#uninspected = { node, connection, routing: router.session, isRequested: false };
    router.session.deferredInspection = this;
    router.stateless.invalidate(); // cached routes bypass `requestStandbyRead`
  }

  /** Called after a full inspection. */
  onInspected(connection: ConnectionState): void {
    if (this.#uninspected?.connection === connection) this.#clear();
  }

  /** Stops deferring. Returns false if this read must still use the primary. */
  requestStandbyRead(): boolean {
    this.#readsOnStandby = true;
    return !this.isDue;
  }

  /** Terminates the client if its functions appear to have changed settings on a lost connection. */
  async checkLostState(replacement: ConnectionState): Promise<void> {
    if (this.#uninspected === undefined || !this.isLost) return;
    try {
      const { catalog } = this.#client.pool.implicitCode;
      await checkExecutedFunctions(replacement.backend, this.#uninspected.routing, catalog);
    } catch (error) {
      if (error instanceof SettingsLost) this.#client.host.terminate(error);
      throw error;
    }
    this.#clear();
  }

  #clear(): void {
    this.#uninspected = undefined;
    // The route of a read that had to use the primary may be cached.
    if (this.#readsOnStandby) this.#client.host.session.router.stateless.invalidate();
  }
}
