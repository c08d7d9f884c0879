/**
 * The state of the cluster as a session uses it. A transaction ends on the node where it began, even when
 * another node is the primary by now.
 */
import {
  type ClusterState,
  type NodeId,
  primaryOrMain,
  settledPrimaryOrMain,
} from "../../../core/base/state.ts";

interface RoutedClient {
  /** Whether the client is in a transaction, or a running message may begin one. */
  readonly isBoundToNode: boolean;
  readonly session: { readonly lostNodes: ReadonlySet<NodeId> };
}

export class SessionCluster {
  readonly #engine: { readonly state: ClusterState };
  readonly #client: RoutedClient;
  /** The state that the last decision used. */
  state: ClusterState;
  #acceptsAnyNode = false;

  constructor(engine: { readonly state: ClusterState }, client: RoutedClient) {
    this.#engine = engine;
    this.#client = client;
    this.state = engine.state;
  }

  /**
   * The current primary (or main node), which may have changed since the session began. Undefined while a
   * failover is looking for one.
   */
  get primary(): NodeId | undefined {
    const { state } = this.#engine;
    return settledPrimaryOrMain(state) ?? (this.#acceptsAnyNode ? primaryOrMain(state) : undefined);
  }

  /**
   * The state for the next decision. While the next primary is unknown, statements wait for the old
   * one. After a restart, that can be the main node again before its role is known.
   */
  follow(): ClusterState {
    const { state } = this.#engine;
    if (state === this.state) return state;
    const moved = primaryOrMain(state) !== primaryOrMain(this.state);
    const awaitsPrimary = !this.#acceptsAnyNode && settledPrimaryOrMain(state) === undefined;
    const { primary } = this.state;
    const hasLostPrimary = primary !== undefined && this.#client.session.lostNodes.has(primary);
    if (awaitsPrimary && (moved || hasLostPrimary)) return this.state;
    if (moved && this.#client.isBoundToNode) return this.state;
    this.state = state;
    return state;
  }

  /**
   * Called when the wait for a primary times out. Any live node is then used, although it may
   * reject writes.
   */
  acceptAnyNode(): void {
    this.#acceptsAnyNode = settledPrimaryOrMain(this.#engine.state) === undefined;
  }

  /** Once there is a primary again, the session waits for it in the next failover. */
  onClusterChanged(): void {
    if (settledPrimaryOrMain(this.#engine.state) !== undefined) this.#acceptsAnyNode = false;
  }
}
