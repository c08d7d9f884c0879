/** Infers from past checks whether commits wait for a standby, for when the primary cannot be queried. */
import { type BackendNode, type ClusterState, isLive, type NodeId } from "../../base/state.ts";
import type { Config } from "../../config/schema.ts";

const isSynchronous = ({ replicationSyncState: state }: BackendNode): boolean =>
  state === "sync" || state === "quorum";

const primaryPosition = ({ nodes, primary }: ClusterState): string | undefined =>
  nodes.find(({ id }) => id === primary)?.walPosition;

export class StandbyHistory {
  #synchronous: readonly NodeId[] = [];
  #hasSeenStandby = false;
  /** The primary's position when a synchronous standby was detached. Only a later check changes it. */
  #positionAtLoss: string | undefined;

  observe(state: ClusterState): void {
    const isLost = (node: BackendNode) =>
      this.#synchronous.includes(node.id) && !isLive(node) && !isSynchronous(node);
    if (state.nodes.some(isLost)) this.#positionAtLoss = primaryPosition(state);
    this.#synchronous = state.nodes.filter(isSynchronous).map(({ id }) => id);
    this.#hasSeenStandby ||= this.#synchronous.length > 0;
  }

  /** A standby that has failed is no longer reported, but commits still wait for it. */
  get hasSeenStandby(): boolean {
    return this.#hasSeenStandby;
  }

  isStandbyMissing(mode: Config["synchronous_mode"], state: ClusterState, node: NodeId): boolean {
    // The standbys of an old primary have left it.
    if (node !== state.primary) return state.nodes[node]?.serverRole !== "standby";
    // While the primary refuses logins, a failed standby stays in synchronous_standby_names.
    if (this.#positionAtLoss !== undefined && this.#positionAtLoss === primaryPosition(state))
      return true;
    const standbys = state.nodes.filter(isSynchronous);
    if (standbys.length > 0) return standbys.some(({ isUnhealthy }) => isUnhealthy);
    return mode === "strict" || (mode === "off" && this.#hasSeenStandby);
  }
}
