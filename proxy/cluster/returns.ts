/**
 * Polls lost servers and reattaches those that core/cluster/reattach.ts selects. Idle while no node
 * is eligible.
 */

import type { Log } from "../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { OrderResult } from "../../core/cluster/control.ts";
import type { Lineage } from "../../core/cluster/primary.ts";
import {
  askedNodes,
  decideReturns,
  type LostNodes,
  noneLost,
  noteChange,
  type ReturnFacts,
  type ServerAnswer,
} from "../../core/cluster/returns.ts";

export type ReturnPorts = {
  readonly state: () => ClusterState;
  /** False while another pgpool is the leader or a transition is in progress. */
  readonly mayAct: () => boolean;
  readonly promoter: () => ReturnFacts["promoter"];
  /** Resolves to undefined if the server is unreachable. */
  readonly ask: (node: NodeId) => Promise<ServerAnswer | undefined>;
  /** The last known lineage of each server that was a primary. */
  readonly lineages: () => ReadonlyMap<NodeId, Lineage>;
  readonly attach: (node: NodeId, asBefore: boolean) => Promise<OrderResult>;
  readonly clock: () => number;
  /** Starts a one-shot timer and returns its cancel function. */
  readonly after: (ms: number, wake: () => void) => () => void;
  readonly log: Log;
};

const ASK_MS = 1000;
/** How long a recovered standby waits for the primary. */
const PATIENCE_MS = 10_000;

export class Returns {
  readonly #ports: ReturnPorts;
  #lost: LostNodes = noneLost;
  #before: ClusterState;
  #heardAt: number | undefined;
  #cancel: (() => void) | undefined;
  #asking = false;
  #stopped = false;

  constructor(ports: ReturnPorts) {
    this.#ports = ports;
    this.#before = ports.state();
  }

  clusterChanged(state: ClusterState): void {
    this.#lost = noteChange(this.#lost, this.#before, state);
    this.#before = state;
    this.#schedule();
  }

  stop(): void {
    this.#stopped = true;
    this.#cancel?.();
  }

  #schedule(): void {
    const isIdle = this.#stopped || askedNodes(this.#lost, this.#before).length === 0;
    if (isIdle || this.#asking || this.#cancel !== undefined) return;
    this.#cancel = this.#ports.after(ASK_MS, () => {
      this.#cancel = undefined;
      void this.#round();
    });
  }

  async #round(): Promise<void> {
    this.#asking = true;
    if (this.#ports.mayAct()) await this.#attachThoseBack();
    this.#asking = false;
    this.#schedule();
  }

  async #attachThoseBack(): Promise<void> {
    const { ask, attach, clock, lineages, log, mayAct, promoter, state } = this.#ports;
    const answers = new Map<NodeId, ServerAnswer>();
    const asked = askedNodes(this.#lost, state()).map(async (node) => {
      const answer = await ask(node);
      if (answer !== undefined) answers.set(node, answer);
    });
    await Promise.all(asked);
    this.#heardAt = answers.size === 0 ? undefined : (this.#heardAt ?? clock());
    if (!mayAct() || this.#stopped) return;
    const back = decideReturns({
      lost: this.#lost,
      state: state(),
      answers,
      lineages: lineages(),
      promoter: promoter(),
      isLate: this.#heardAt !== undefined && clock() - this.#heardAt >= PATIENCE_MS,
    });
    const { lastPrimary } = this.#lost;
    for (const node of back) {
      const { kind } = await attach(node, node === lastPrimary);
      if (kind === "done") log.write("LOG", `node ${node} answers again, and was attached`);
    }
  }
}
