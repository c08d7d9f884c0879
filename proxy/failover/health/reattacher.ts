/**
 * Polls lost servers and reattaches those that core/failover/health/reattach.ts selects. Idle while no node
 * is eligible.
 */

import type { Log } from "../../../core/base/ports.ts";
import type { ClusterState, Lineage, NodeId } from "../../../core/base/state.ts";
import {
  type LostNodes,
  nodesToProbe,
  nodesToReattach,
  noneLost,
  type ProbedRole,
  type ReattachInput,
  updateLostNodes,
} from "../../../core/failover/health/reattach.ts";
import type { AdminResult } from "../../../core/failover/transitions/control.ts";

export type ReattacherPorts = {
  readonly state: () => ClusterState;
  /** False while another pgpool is the leader or a transition is in progress. */
  readonly mayAct: () => boolean;
  readonly promoter: () => ReattachInput["promoter"];
  /** Resolves to undefined if the server is unreachable. */
  readonly probe: (node: NodeId) => Promise<ProbedRole | undefined>;
  /** The last known lineage of each server that was a primary. */
  readonly lineages: () => ReadonlyMap<NodeId, Lineage>;
  readonly attach: (node: NodeId, asBefore: boolean) => Promise<AdminResult>;
  readonly clock: () => number;
  /** Starts a one-shot timer and returns its cancel function. */
  readonly after: (ms: number, wake: () => void) => () => void;
  readonly log: Log;
};

const POLL_INTERVAL_MS = 1000;
/** How long a recovered standby waits for the primary. */
const PRIMARY_WAIT_MS = 10_000;

export class Reattacher {
  readonly #ports: ReattacherPorts;
  #lost: LostNodes = noneLost;
  #before: ClusterState;
  #firstResponseAt: number | undefined;
  #cancel: (() => void) | undefined;
  #probing = false;
  #stopped = false;

  constructor(ports: ReattacherPorts) {
    this.#ports = ports;
    this.#before = ports.state();
  }

  clusterChanged(state: ClusterState): void {
    this.#lost = updateLostNodes(this.#lost, this.#before, state);
    this.#before = state;
    this.#schedule();
  }

  stop(): void {
    this.#stopped = true;
    this.#cancel?.();
  }

  #schedule(): void {
    const isIdle = this.#stopped || nodesToProbe(this.#lost, this.#before).length === 0;
    if (isIdle || this.#probing || this.#cancel !== undefined) return;
    this.#cancel = this.#ports.after(POLL_INTERVAL_MS, () => {
      this.#cancel = undefined;
      void this.#round();
    });
  }

  async #round(): Promise<void> {
    this.#probing = true;
    if (this.#ports.mayAct()) await this.#reattach();
    this.#probing = false;
    this.#schedule();
  }

  async #reattach(): Promise<void> {
    const { probe, attach, clock, lineages, log, mayAct, promoter, state } = this.#ports;
    const roles = new Map<NodeId, ProbedRole>();
    const probes = nodesToProbe(this.#lost, state()).map(async (node) => {
      const role = await probe(node);
      if (role !== undefined) roles.set(node, role);
    });
    await Promise.all(probes);
    this.#firstResponseAt = roles.size === 0 ? undefined : (this.#firstResponseAt ?? clock());
    if (!mayAct() || this.#stopped) return;
    const nodes = nodesToReattach({
      lost: this.#lost,
      state: state(),
      roles,
      lineages: lineages(),
      promoter: promoter(),
      waitExpired:
        this.#firstResponseAt !== undefined && clock() - this.#firstResponseAt >= PRIMARY_WAIT_MS,
    });
    for (const node of nodes) {
      const { kind } = await attach(node, node === this.#lost.lastPrimary);
      if (kind === "done") log.write("LOG", `node ${node} is reachable again, and was attached`);
    }
  }
}
