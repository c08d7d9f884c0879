/** The counters of each node, for SHOW pool_backend_stats and SHOW pool_nodes. */

import type { NodeId } from "../../core/base/state.ts";
import { REASON_INDEX, type RouteReason } from "../../core/reports/view/route_reasons.ts";
import type { FenceWaitsView, NodeCountersView } from "../../core/reports/view/view.ts";
import type { StatementCounter } from "../../core/sql/analysis/analyze.ts";
import { add, namedCounters, newCounters, TRAFFIC } from "./counter_arrays.ts";

/** The index of each kind of statement and of error in the array of a node. */
const KIND_INDEX = {
  select: 0,
  insert: 1,
  update: 2,
  delete: 3,
  ddl: 4,
  other: 5,
  panic: 6,
  fatal: 7,
  error: 8,
} as const satisfies Record<keyof NodeCountersView, number>;

const FENCE_INDEX = {
  waits: 0,
  timeouts: 1,
  waitMs: 2,
} as const satisfies Record<keyof FenceWaitsView, number>;

type NodeCounters = {
  readonly kinds: Float64Array;
  readonly reasons: Float64Array;
  readonly waits: Float64Array;
  readonly fence: Float64Array;
};

export class Counters {
  readonly #nodes: (NodeCounters | undefined)[] = [];
  /** Failed logins by SQLSTATE. */
  readonly refusals: Map<string, number>;

  constructor(refusals = new Map<string, number>()) {
    this.refusals = refusals;
  }

  #countersOf(node: NodeId): NodeCounters {
    this.#nodes[node] ??= {
      kinds: newCounters(KIND_INDEX),
      reasons: newCounters(REASON_INDEX),
      waits: newCounters(REASON_INDEX),
      fence: newCounters(FENCE_INDEX),
    };
    return this.#nodes[node];
  }

  of(node: NodeId): NodeCountersView {
    return namedCounters(this.#countersOf(node).kinds, KIND_INDEX);
  }

  /** How many statements went to this node, by the index of their reason in `routeReasons`. */
  reasonsOf(node: NodeId): Float64Array {
    return this.#countersOf(node).reasons;
  }

  /** Milliseconds spent waiting for internal queries, by the same index. */
  waitsOf(node: NodeId): Float64Array {
    return this.#countersOf(node).waits;
  }

  fenceWaitsOf(node: NodeId): FenceWaitsView {
    return namedCounters(this.#countersOf(node).fence, FENCE_INDEX);
  }

  statement(node: NodeId, kind: StatementCounter): void {
    add(this.#countersOf(node).kinds, KIND_INDEX[kind], 1);
  }

  failure(node: NodeId, severity: "panic" | "fatal" | "error"): void {
    add(this.#countersOf(node).kinds, KIND_INDEX[severity], 1);
  }

  routed(node: NodeId, why: RouteReason): void {
    add(this.reasonsOf(node), REASON_INDEX[why], 1);
  }

  waited(node: NodeId, why: RouteReason, ms: number): void {
    add(this.waitsOf(node), REASON_INDEX[why], ms);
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

  refused(sqlstate: string): void {
    this.refusals.set(sqlstate, (this.refusals.get(sqlstate) ?? 0) + 1);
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
