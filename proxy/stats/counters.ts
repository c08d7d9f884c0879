/** The counters of each node, for SHOW pool_backend_stats and SHOW pool_nodes. */

import type { NodeId } from "../../core/base/state.ts";
import { fenceCounters, type NodeCounts, nodeCounters } from "../../core/reports/view/counters.ts";
import { REASON_INDEX, type RouteReason } from "../../core/reports/view/route_reasons.ts";
import type { NodeStats } from "../../core/reports/view/view.ts";
import type { StatementCounter } from "../../core/sql/analysis/analyze.ts";
import { add, indexesOf, namedCounters, newCounters, TRAFFIC } from "./counter_arrays.ts";

const KIND_INDEX = indexesOf(nodeCounters);
const FENCE_INDEX = indexesOf(fenceCounters);

type NodeCounters = {
  readonly kinds: Float64Array;
  readonly reasons: Float64Array;
  readonly waits: Float64Array;
  readonly fence: Float64Array;
};

export class Counters {
  readonly #nodes: (NodeCounters | undefined)[] = [];

  #countersOf(node: NodeId): NodeCounters {
    this.#nodes[node] ??= {
      kinds: newCounters(nodeCounters),
      reasons: newCounters(REASON_INDEX),
      waits: newCounters(REASON_INDEX),
      fence: newCounters(fenceCounters),
    };
    return this.#nodes[node];
  }

  statsOf(node: NodeId): NodeStats {
    const { kinds, reasons, waits, fence } = this.#countersOf(node);
    return {
      counters: namedCounters(kinds, nodeCounters),
      reasons,
      waits,
      fence: namedCounters(fence, fenceCounters),
    };
  }

  increment(node: NodeId, name: keyof NodeCounts): void {
    add(this.#countersOf(node).kinds, KIND_INDEX[name], 1);
  }

  routed(node: NodeId, why: RouteReason): void {
    add(this.#countersOf(node).reasons, REASON_INDEX[why], 1);
  }

  waited(node: NodeId, why: RouteReason, ms: number): void {
    add(this.#countersOf(node).waits, REASON_INDEX[why], ms);
  }

  recordFenceWait(standby: NodeId, ms: number, hasPassed: boolean): void {
    const { fence } = this.#countersOf(standby);
    add(fence, FENCE_INDEX.waits, 1);
    add(fence, FENCE_INDEX.waitMs, ms);
    if (!hasPassed) add(fence, FENCE_INDEX.timeouts, 1);
  }

  /** A counter for this node, kind and reason that also updates the database's `traffic`. */
  boundCounterOf(
    node: NodeId,
    kind: StatementCounter,
    why: RouteReason,
    traffic: Float64Array | undefined,
  ): BoundCounter {
    return new BoundCounter(this.#countersOf(node), KIND_INDEX[kind], REASON_INDEX[why], traffic);
  }
}

/** Resolves its indexes once, so counting a statement takes three additions. */
class BoundCounter {
  readonly #node: NodeCounters;
  readonly #kind: number;
  readonly #reason: number;
  readonly #traffic: Float64Array | undefined;

  constructor(node: NodeCounters, kind: number, reason: number, traffic: Float64Array | undefined) {
    this.#node = node;
    this.#kind = kind;
    this.#reason = reason;
    this.#traffic = traffic;
  }

  add(): void {
    add(this.#node.kinds, this.#kind, 1);
    add(this.#node.reasons, this.#reason, 1);
    if (this.#traffic !== undefined) add(this.#traffic, TRAFFIC.queries, 1);
  }
}
