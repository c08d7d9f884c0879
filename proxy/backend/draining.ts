/**
 * Lets clients finish before nodes are taken away from them. Sessions see a node as detached at once, so no
 * new transaction begins there, but running statements and transactions can end.
 */

import {
  type ClusterState,
  hasPrimary,
  isLive,
  type NodeId,
  primaryOrMain,
  replicates,
} from "../../core/base/state.ts";
import type { Drained, Quiesced } from "../../core/cluster/control.ts";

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

/** The engine whose clients are to finish. */
interface ServingEngine {
  readonly clients: {
    /** `leave` returns false while the client still has something on this node. */
    readonly inSession: Iterable<{ leave(node: NodeId): boolean }>;
  };
  readonly slots: { shut(): void; open(): void };
  readonly busyCount: number;
  readonly isClosing: boolean;
  steadyClock(): number;
  publish(state: ClusterState): void;
}

const LOOK_AGAIN_MS = 25;
const pause = (ms: number) => new Promise<void>((resolve) => setTimeout(resolve, ms));

export class Draining {
  readonly #engine: ServingEngine;
  /** The nodes of each drain. Several drains may have the same node. */
  readonly #drains = new Set<readonly NodeId[]>();
  #told: ClusterState;
  #quietings = 0;

  constructor(engine: ServingEngine, told: ClusterState) {
    this.#engine = engine;
    this.#told = told;
  }

  /** The last state that the control plane has published. */
  get told(): ClusterState {
    return this.#told;
  }

  /** What sessions see of this state, which is the latest. */
  seen(told: ClusterState): ClusterState {
    this.#told = told;
    return drainedView(told, new Set([...this.#drains].flat()));
  }

  /** Whether the node is not detached yet, although sessions may see it so. */
  isStillLive(node: NodeId): boolean {
    return this.#told.nodes.some((each) => each.id === node && isLive(each));
  }

  /** Whether `quiesce` waits. */
  get mustAllLeave(): boolean {
    return this.#quietings > 0;
  }

  /**
   * No new transaction begins on these nodes until `release`. Resolves when none runs there any more, after
   * `timeoutMs`, or when one of them has become the primary, for which all writes would wait.
   */
  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const engine = this.#engine;
    const primary = primaryOrMain(this.#told);
    const knowsWhoWrites = hasPrimary(this.#told) || replicates(this.#told);
    if (primary !== undefined && nodes.includes(primary) && !knowsWhoWrites) {
      // Otherwise the next server would take writes while this one still does.
      return await this.quiesce(timeoutMs);
    }
    const own = [...nodes];
    this.#drains.add(own);
    engine.publish(this.#told);
    const standbys = nodes.filter((node) => node !== this.#told.primary);
    const isPromoted = () => standbys.some((node) => node === this.#told.primary);
    const isFree = () =>
      [...engine.clients.inSession].every((client) => nodes.every((id) => client.leave(id)));
    const empty = await this.#until(isFree, timeoutMs, isPromoted);
    const release = () => {
      this.#drains.delete(own);
      engine.publish(this.#told);
    };
    return { empty, release };
  }

  /**
   * Lets new clients wait until `release`. Resolves when all others have left, after `timeoutMs`, at a stop, or when
   * `signal` aborts. Clients that are idle for longer than client_idle_limit_in_recovery are ended.
   */
  async quiesce(timeoutMs: number, signal?: AbortSignal): Promise<Quiesced> {
    const engine = this.#engine;
    engine.slots.shut();
    this.#quietings++;
    const isAborted = () => signal?.aborted === true;
    const empty = await this.#until(() => engine.busyCount === 0, timeoutMs, isAborted);
    this.#quietings--;
    let released = false;
    const release = () => {
      if (!released) engine.slots.open();
      released = true;
    };
    return { empty, doubt: () => Promise.resolve(undefined), release };
  }

  /** Resolves to true as soon as `isEmpty`, and to false after `timeoutMs`, at a stop, or when `isInVain`. */
  async #until(
    isEmpty: () => boolean,
    timeoutMs: number,
    isInVain: () => boolean,
  ): Promise<boolean> {
    const engine = this.#engine;
    const until = engine.steadyClock() + timeoutMs;
    // The old process of an upgrade has been closing all along, and waits.
    const wasClosing = engine.isClosing;
    while (!isEmpty()) {
      if (engine.isClosing !== wasClosing || engine.steadyClock() >= until || isInVain())
        return false;
      await pause(LOOK_AGAIN_MS);
    }
    return true;
  }
}
