/** Recent cluster events, derived by comparing consecutive snapshots. */

import { type ClusterState, changeOf, isLive, type NodeId, roleOf } from "../../base/state.ts";
import { describeFault, faultOf, nodeName } from "../../failover/diagnosis/faults.ts";

export type ClusterEvent = {
  /** Milliseconds since the epoch. */
  readonly at: number;
  /** Undefined when the event concerns the whole cluster. */
  readonly node: NodeId | undefined;
  readonly text: string;
  /** Such as a failed health check or an operator command. */
  readonly cause?: string | undefined;
  /** A node failed, the primary was detached, or another node became the primary. */
  readonly isFailover?: boolean;
};

/** Node status changes and primary changes. */
export function eventsBetween(
  before: ClusterState,
  after: ClusterState,
  at: number,
): readonly ClusterEvent[] {
  const events: ClusterEvent[] = [];
  for (const node of after.nodes) {
    const oldStatus = before.nodes[node.id]?.status;
    if (oldStatus === node.status) continue;
    const text = `${nodeName(node)} is ${node.status}${oldStatus === undefined ? "" : `, was ${oldStatus}`}`;
    events.push({ at, node: node.id, text });
  }
  if (before.primary !== after.primary) {
    const primary = after.primary === undefined ? undefined : after.nodes[after.primary];
    const text = primary === undefined ? "no primary" : `${nodeName(primary)} is the primary`;
    events.push({ at, node: after.primary, text });
  }
  return events;
}

/** Faults of nodes that began or ended. A change of status or primary resets them. */
function faultEvents(
  before: ClusterState,
  after: ClusterState,
  at: number,
): readonly ClusterEvent[] {
  return after.nodes.flatMap((node) => {
    const old = before.nodes[node.id];
    const fault = faultOf(after, node);
    if (fault?.kind === (old && faultOf(before, old))?.kind) return [];
    if (fault !== undefined) return { at, node: node.id, text: describeFault(fault).message };
    const isReset = old?.status !== node.status || before.primary !== after.primary;
    return isReset || !isLive(node)
      ? []
      : { at, node: node.id, text: `${nodeName(node)} is healthy again` };
  });
}

const EVENTS_MAX = 50;

/** Counters since startup. */
export type ClusterChanges = {
  /** Nodes that went out of service. */
  readonly lostNodes: number;
  /** Primary changes. */
  readonly primaries: number;
};

/** Recent events, oldest first. */
export class EventHistory {
  #state: ClusterState;
  #events: readonly ClusterEvent[] = [];
  #changes: ClusterChanges = { lostNodes: 0, primaries: 0 };
  #lastPrimary: NodeId | undefined;

  constructor(state: ClusterState) {
    this.#state = state;
    this.#lastPrimary = state.primary;
  }

  get events(): readonly ClusterEvent[] {
    return this.#events;
  }

  get changes(): ClusterChanges {
    return this.#changes;
  }

  /** Records the differences from the previous state. */
  record(state: ClusterState, at: number, cause?: string): void {
    const { lost } = changeOf(this.#state, state);
    const previous = this.#lastPrimary;
    this.#lastPrimary = state.primary ?? previous;
    const hasNewPrimary = previous !== undefined && previous !== this.#lastPrimary;
    const isPlanned = (id: NodeId) =>
      state.nodes[id]?.isRetired === true &&
      ["standby", "replica"].includes(roleOf(this.#state, id));
    const isFailover = hasNewPrimary || !lost.every(isPlanned);
    const events = [
      ...eventsBetween(this.#state, state, at).map((event) => ({ ...event, cause, isFailover })),
      ...faultEvents(this.#state, state, at),
    ];
    const { lostNodes, primaries } = this.#changes;
    this.#changes = {
      lostNodes: lostNodes + lost.length,
      primaries: primaries + Number(hasNewPrimary),
    };
    this.#state = state;
    if (events.length > 0) this.#events = [...this.#events, ...events].slice(-EVENTS_MAX);
  }
}
