/**
 * A session's wait for its nodes, as seen by deadlock detection (proxy/engine/deadlock_search.ts).
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { Replica } from "./replica.ts";

export type TurnPhase = "awaits_snapshot" | "takes_snapshot" | "commits";

/** The parts of `ReplicaGroup` that are used here. */
interface Group {
  readonly links: readonly (Replica | undefined)[];
  readonly members: readonly Replica[];
  readonly progress: "free" | "bound" | "others_run";
  readonly mayRollBackMain: boolean;
  readonly turn: { readonly phase: TurnPhase | undefined; release(): void };
  readonly cancels: { send(replica: Replica, error: Uint8Array): void };
}

export class NodeWait {
  /** Consecutive ticks with a response pending and no data from any node. */
  ticks = 0;
  readonly #group: Group;
  readonly #fastPath: { stop(): void };

  constructor(group: Group, fastPath: { stop(): void }) {
    this.#group = group;
    this.#fastPath = fastPath;
  }

  tick(): void {
    this.ticks = this.#group.members.some(({ busy }) => busy) ? this.ticks + 1 : 0;
  }

  /** The nodes with pending responses. */
  get nodes(): readonly NodeId[] {
    return this.#group.members.filter(({ busy }) => busy).map(({ id }) => id);
  }

  /** The nodes on which a cancel request leaves all nodes with the same data. */
  get cancellable(): readonly NodeId[] {
    const { members, progress, mayRollBackMain } = this.#group;
    const mayFail = ({ busy, isCancellable }: Replica) =>
      progress === "others_run" ? busy && mayRollBackMain : isCancellable;
    return members.filter(mayFail).map(({ id }) => id);
  }

  /** In snapshot isolation, the session's turn to take its snapshots or to commit. */
  get turn(): Group["turn"] {
    return this.#group.turn;
  }

  /** Cancels what runs on one of the `cancellable` nodes, and lets it fail with this error. */
  cancel(node: NodeId, error: Uint8Array): void {
    const { links, cancels } = this.#group;
    this.#fastPath.stop();
    cancels.send(links[node] as Replica, error);
  }
}
