/** Watches detached nodes for a second primary. */

import type { Log } from "../../../core/base/ports.ts";
import type { ClusterState, NodeId } from "../../../core/base/state.ts";
import type { Config } from "../../../core/config/schema.ts";
import {
  detachedNodeAction,
  isSecondPrimary,
  isWatched,
  type PrimaryProbe,
} from "../../../core/failover/primary/primary_change.ts";

export type DetachedNodePorts = {
  readonly state: () => ClusterState;
  readonly config: () => Config;
  readonly probe: (node: NodeId) => Promise<PrimaryProbe>;
  readonly report: (node: NodeId, fault: "second_primary" | undefined) => void;
  readonly attach: (node: NodeId) => void;
  readonly log: Log;
};

export class DetachedNodes {
  readonly #ports: DetachedNodePorts;
  readonly #probing = new Set<NodeId>();
  readonly #warned = new Set<NodeId>();

  constructor(ports: DetachedNodePorts) {
    this.#ports = ports;
  }

  /** Runs in the background, since probes of these servers often time out. */
  check(): void {
    const state = this.#ports.state();
    for (const node of state.nodes)
      if (isWatched(node, state) && !this.#probing.has(node.id)) void this.#checkNode(node.id);
  }

  async #checkNode(node: NodeId): Promise<void> {
    const { state, config, probe, report, attach, log } = this.#ports;
    this.#probing.add(node);
    const found = await probe(node);
    this.#probing.delete(node);
    if (state().nodes[node]?.status === "down")
      report(node, isSecondPrimary(found, state()) ? "second_primary" : undefined);
    const action = detachedNodeAction(node, found.lineage, state(), config());
    if (action === "attach") attach(node);
    if (action !== "warn") this.#warned.delete(node);
    else if (!this.#warned.has(node)) {
      this.#warned.add(node);
      log.write("WARNING", `detached node ${node} was promoted: there are two primaries`, {
        detail: `Writes still go to node ${state().primary}.`,
        hint: `Stop one of the servers. To use node ${node}, run pcp_attach_node -n ${node}.`,
      });
    }
  }
}
