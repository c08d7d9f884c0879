/**
 * In session mode no other client sees the connection to the primary, so the state that stored code
 * may leave there is inspected only when the client needs another connection.
 */

import type { PgpoolError } from "../../../core/base/errors.ts";
import { isLive, type NodeId, primaryOrMain } from "../../../core/base/state.ts";
import type { PrimaryOnlyState } from "../../routing/executed_functions.ts";
import type { Session } from "../../session/session.ts";
import type { ServerConnection } from "../../shared_pool/server_connection.ts";
import type { UserPools } from "../../shared_pool/user_pools.ts";
import { checkExecutedFunctions, SettingsLost } from "../../slot_pool/replay_settings.ts";
import type { SessionStateTracker } from "./session_state_tracker.ts";

interface SessionModeClient {
  readonly host: {
    readonly session: Session;
    readonly awaitsMove?: boolean;
    terminate(error: PgpoolError): void;
  };
  readonly pools: Pick<UserPools, "engine">;
  readonly sessionState: SessionStateTracker | undefined;
  retains(node: NodeId): boolean;
  serverOf(node: NodeId): ServerConnection | undefined;
}

type Uninspected = {
  readonly node: NodeId;
  readonly server: ServerConnection;
  /** Records the functions that ran on `server`. */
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
    return this.#client.serverOf(uninspected.node) !== uninspected.server;
  }

  #mayDefer(node: NodeId): boolean {
    const { host, pools } = this.#client;
    if (this.#readsOnStandby || host.awaitsMove || pools.engine.isClosing) return false;
    // The query cache must know of temporary tables before the next read.
    if (pools.engine.config.memory_cache_enabled) return false;
    const { cluster } = host.session.router;
    const state = cluster.nodes[node];
    const isPrimary = state !== undefined && isLive(state) && primaryOrMain(cluster) === node;
    return isPrimary && this.#client.retains(node);
  }

  /** Requests a due inspection, or defers a new one. Must precede the release decision. */
  onIdle(node: NodeId, server: ServerConnection): void {
    const { host, sessionState } = this.#client;
    if (this.#uninspected?.server === server && this.isDue) {
      this.#uninspected.isRequested = true;
      sessionState?.requireInspection(node);
      return;
    }
    if (!sessionState?.isDeferrable(node) || server.hasParameterDrift || !this.#mayDefer(node))
      return;
    sessionState.defer(node);
    server.onInspectionDeferred();
    if (this.#uninspected?.isRequested === false) return;
    const { router } = host.session;
    this.#uninspected = { node, server, routing: router.session, isRequested: false };
    router.session.deferredInspection = this;
    router.stateless.invalidate(); // cached routes bypass `requestStandbyRead`
  }

  /** Called after a full inspection. */
  onInspected(server: ServerConnection): void {
    if (this.#uninspected?.server === server) this.#clear();
  }

  /** Stops deferring. Returns false if this read must still use the primary. */
  requestStandbyRead(): boolean {
    this.#readsOnStandby = true;
    return !this.isDue;
  }

  /** Terminates the client if its functions appear to have changed settings on a lost connection. */
  async checkLostState(replacement: ServerConnection): Promise<void> {
    if (this.#uninspected === undefined || !this.isLost) return;
    try {
      await checkExecutedFunctions(replacement.backend, this.#uninspected.routing);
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
