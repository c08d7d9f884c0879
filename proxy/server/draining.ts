/**
 * Drains nodes before they are detached. Sessions see the node as down at once, so no new
 * transaction starts there, but running ones can finish.
 */

import { setTimeout as delay } from "node:timers/promises";
import {
  type ClusterState,
  hasPrimary,
  isLive,
  type NodeId,
  primaryOrMain,
  replicates,
} from "../../core/base/state.ts";
import { healthyView } from "../../core/failover/health/unhealthy_standbys.ts";
import type { Drained, Quiesced } from "../../core/failover/transitions/control.ts";

/** The state of the cluster for sessions while these nodes are drained. */
export function drainedView(state: ClusterState, draining: ReadonlySet<NodeId>): ClusterState {
  if (draining.size === 0) return state;
  const nodes = state.nodes.map((node) =>
    draining.has(node.id)
      ? ({ ...node, status: "down", isRetired: true, isDraining: true } as const)
      : node,
  );
  const primary = primaryOrMain(state);
  const view = { ...state, nodes };
  if (primary === undefined || !draining.has(primary) || !hasPrimary(state)) return view;
  // Writes wait for the next primary, as after a failure.
  return { ...view, ongoing: state.ongoing ?? "failover", lostPrimary: primary };
}

/** Whether a node is waiting for its transactions to end before it is detached. */
export const isDraining = ({ nodes }: ClusterState): boolean =>
  nodes.some((node) => node.isDraining === true && node.status === "down");

interface ServingEngine {
  readonly process: {
    readonly clients: {
      /** `leave` returns false while the client still uses the node. */
      readonly inSession: Iterable<{
        readonly cluster: object;
        readonly servers: { leave(node: NodeId): boolean };
      }>;
    };
    readonly slots: { shut(): void; open(): void };
    readonly busyCount: number;
    readonly isClosing: boolean;
  };
  steadyClock(): number;
  publish(state: ClusterState): void;
}

const POLL_INTERVAL_MS = 25;

export class Draining {
  readonly #engine: ServingEngine;
  /** The nodes of each drain. Several drains may have the same node. */
  readonly #drains = new Set<readonly NodeId[]>();
  #published: ClusterState;
  #quiesceCount = 0;

  constructor(engine: ServingEngine, published: ClusterState) {
    this.#engine = engine;
    this.#published = published;
  }

  /** The last state that the control plane has published. */
  get published(): ClusterState {
    return this.#published;
  }

  /** Stores the latest state and returns the sessions' view of it. */
  viewOf(published: ClusterState): ClusterState {
    this.#published = published;
    return this.#withDrains(healthyView(published));
  }

  /** The state for SHOW and PCP, in which an unhealthy standby is still attached. */
  get reported(): ClusterState {
    return this.#withDrains(this.#published);
  }

  #withDrains(state: ClusterState): ClusterState {
    return drainedView(state, new Set([...this.#drains].flat()));
  }

  /** Whether the node is usable, apart from a drain. */
  isStillLive(node: NodeId): boolean {
    return healthyView(this.#published).nodes.some((each) => each.id === node && isLive(each));
  }

  get isQuiescing(): boolean {
    return this.#quiesceCount > 0;
  }

  /**
   * Blocks new transactions on these nodes until `release`. Resolves when they are idle, on
   * timeout, or when one is promoted, which would block all writes.
   */
  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const engine = this.#engine;
    const primary = primaryOrMain(this.#published);
    const isWriterKnown = hasPrimary(this.#published) || replicates(this.#published);
    if (primary !== undefined && nodes.includes(primary) && !isWriterKnown) {
      // Otherwise two servers would accept writes at once.
      return await this.quiesce(timeoutMs);
    }
    const drained = [...nodes];
    this.#drains.add(drained);
    engine.publish(this.#published);
    const standbys = nodes.filter((node) => node !== this.#published.primary);
    const isPromoted = () => standbys.some((node) => node === this.#published.primary);
    const isFree = () =>
      [...engine.process.clients.inSession].every(
        (client) => client.cluster !== engine || nodes.every((id) => client.servers.leave(id)),
      );
    const empty = await this.#waitUntil(isFree, timeoutMs, isPromoted);
    const release = () => {
      this.#drains.delete(drained);
      engine.publish(this.#published);
    };
    return { empty, release };
  }

  /**
   * Blocks new clients until `release`. Resolves when all others have disconnected, or on timeout,
   * shutdown or abort. Terminates clients idle beyond client_idle_limit_in_recovery.
   */
  async quiesce(timeoutMs: number, signal?: AbortSignal): Promise<Quiesced> {
    const engine = this.#engine;
    engine.process.slots.shut();
    this.#quiesceCount++;
    const isAborted = () => signal?.aborted === true;
    const empty = await this.#waitUntil(() => engine.process.busyCount === 0, timeoutMs, isAborted);
    this.#quiesceCount--;
    let released = false;
    const release = () => {
      if (!released) engine.process.slots.open();
      released = true;
    };
    return { empty, verify: () => Promise.resolve(undefined), release };
  }

  /** Resolves to true once `isEmpty`, or to false on timeout, shutdown or `shouldStop`. */
  async #waitUntil(
    isEmpty: () => boolean,
    timeoutMs: number,
    shouldStop: () => boolean,
  ): Promise<boolean> {
    const engine = this.#engine;
    const deadline = engine.steadyClock() + timeoutMs;
    // During an upgrade the old process is already closing, and must still wait.
    const wasClosing = engine.process.isClosing;
    while (!isEmpty()) {
      if (
        engine.process.isClosing !== wasClosing ||
        engine.steadyClock() >= deadline ||
        shouldStop()
      )
        return false;
      await delay(POLL_INTERVAL_MS);
    }
    return true;
  }
}
