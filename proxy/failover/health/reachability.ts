/**
 * Tracks outages of attached servers that have no health checks. A failed or lost connection starts
 * probes, which end when the server responds. The result is only reported; it affects no routing.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { ProbeResult } from "./health_check.ts";

const PROBE_INTERVAL_MS = 1000;

type ReachabilityPorts = {
  /** False for a node that is detached or has health checks, and after shutdown. */
  readonly needsProbes: (node: NodeId) => boolean;
  readonly probe: (node: NodeId) => Promise<ProbeResult>;
  readonly setUnreachable: (node: NodeId, isUnreachable: boolean) => void;
  readonly sleep: (ms: number) => Promise<unknown>;
};

export class Reachability {
  readonly #ports: ReachabilityPorts;
  readonly #watched = new Set<NodeId>();

  constructor(ports: ReachabilityPorts) {
    this.#ports = ports;
  }

  async onConnectionFailure(node: NodeId): Promise<void> {
    const { needsProbes, probe, setUnreachable, sleep } = this.#ports;
    if (this.#watched.has(node) || !needsProbes(node)) return;
    this.#watched.add(node);
    for (;;) {
      // The first delay limits the probe rate, and lets a shutdown or a failover finish.
      await sleep(PROBE_INTERVAL_MS);
      if (!needsProbes(node)) break;
      const { kind } = await probe(node);
      if (kind === "succeeded") break;
      if (kind === "failed") setUnreachable(node, true);
    }
    setUnreachable(node, false);
    this.#watched.delete(node);
  }
}
