/**
 * Lets clients finish before nodes are taken away from them. Sessions see a node as detached at once, so no
 * new transaction begins there, but running statements and transactions can end.
 */
import type { Drained, Quiesced } from "../core/cluster/control.ts";
import {
  type ClusterState,
  hasPrimary,
  isLive,
  type NodeId,
  primaryOrMain,
  replicates,
} from "../core/cluster/state.ts";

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
  readonly #nodes = new Set<NodeId>();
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
    return drainedView(told, this.#nodes);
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
   * No new transaction begins on these nodes until `release`. Resolves when none runs there any more, or
   * after `timeoutMs`.
   */
  async drain(nodes: readonly NodeId[], timeoutMs: number): Promise<Drained> {
    const engine = this.#engine;
    const primary = primaryOrMain(this.#told);
    const knowsWhoWrites = hasPrimary(this.#told) || replicates(this.#told);
    if (primary !== undefined && nodes.includes(primary) && !knowsWhoWrites) {
      // Otherwise the next server would take writes while this one still does.
      return await this.quiesce(timeoutMs);
    }
    for (const node of nodes) this.#nodes.add(node);
    engine.publish(this.#told);
    const until = engine.steadyClock() + timeoutMs;
    const isFree = () =>
      [...engine.clients.inSession].every((client) => nodes.every((id) => client.leave(id)));
    let empty = isFree();
    // A stop ends the wait. The old process of an upgrade has been closing all along, and waits.
    const wasClosing = engine.isClosing;
    while (!empty && engine.isClosing === wasClosing && engine.steadyClock() < until) {
      await pause(LOOK_AGAIN_MS);
      empty = isFree();
    }
    const release = () => {
      for (const node of nodes) this.#nodes.delete(node);
      engine.publish(this.#told);
    };
    return { empty, release };
  }

  /**
   * Lets new clients wait until `release`. Resolves when all others have left, after `timeoutMs`, or when
   * `signal` aborts. Clients that are idle for longer than client_idle_limit_in_recovery are ended.
   */
  async quiesce(timeoutMs: number, signal?: AbortSignal): Promise<Quiesced> {
    const engine = this.#engine;
    engine.slots.shut();
    this.#quietings++;
    const until = engine.steadyClock() + timeoutMs;
    const isWanted = () => signal?.aborted !== true && engine.steadyClock() < until;
    while (engine.busyCount > 0 && isWanted()) await pause(10 * LOOK_AGAIN_MS);
    this.#quietings--;
    let released = false;
    const release = () => {
      if (!released) engine.slots.open();
      released = true;
    };
    return { empty: engine.busyCount === 0, doubt: () => Promise.resolve(undefined), release };
  }
}
