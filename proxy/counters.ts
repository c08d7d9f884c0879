/** The counters of each node, for SHOW pool_backend_stats and SHOW pool_nodes. */
import type { NodeId } from "../core/cluster/state.ts";
import { REASON_INDEX, type RouteReason, routeReasons } from "../core/routing/reasons.ts";
import type { StatementCounter } from "../core/sql/facts.ts";

type NodeCounters = { [K in StatementCounter]: number } & {
  panic: number;
  fatal: number;
  error: number;
};

const zero = (): NodeCounters => ({
  select: 0,
  insert: 0,
  update: 0,
  delete: 0,
  ddl: 0,
  other: 0,
  panic: 0,
  fatal: 0,
  error: 0,
});

export class Counters {
  readonly #nodes: (NodeCounters | undefined)[] = [];

  of(node: NodeId): NodeCounters {
    const known = this.#nodes[node];
    if (known !== undefined) return known;
    const fresh = zero();
    this.#nodes[node] = fresh;
    return fresh;
  }

  statement(node: NodeId, kind: StatementCounter): void {
    this.of(node)[kind]++;
  }

  /** How many statements went to this node, by the index of their reason in `routeReasons`. */
  reasonsOf(node: NodeId): Float64Array {
    return ofNode(this.#reasons, node);
  }
  readonly #reasons: (Float64Array | undefined)[] = [];

  /** How many milliseconds they waited for queries of pgpool's own, by the same index. */
  waitsOf(node: NodeId): Float64Array {
    return ofNode(this.#waits, node);
  }
  readonly #waits: (Float64Array | undefined)[] = [];

  routed(node: NodeId, why: RouteReason): void {
    add(this.reasonsOf(node), why, 1);
  }

  waited(node: NodeId, why: RouteReason, ms: number): void {
    add(this.waitsOf(node), why, ms);
  }

  /** Returns what counts selects that go to this node for this reason, also among the queries of their database. */
  selectsOf(node: NodeId, why: RouteReason, database: { queries: number }): SelectCounter {
    return new SelectCounter(this.of(node), this.reasonsOf(node), REASON_INDEX[why], database);
  }

  /** Log-ins that failed, by SQLSTATE. */
  readonly refusals = new Map<string, number>();

  refused(sqlstate: string): void {
    this.refusals.set(sqlstate, (this.refusals.get(sqlstate) ?? 0) + 1);
  }

  failure(node: NodeId, severity: "panic" | "fatal" | "error"): void {
    this.of(node)[severity]++;
  }
}

/** Has looked up its counters once, so that counting a select takes three additions. */
class SelectCounter {
  readonly #node: NodeCounters;
  readonly #reasons: Float64Array;
  readonly #reason: number;
  readonly #database: { queries: number };

  constructor(
    node: NodeCounters,
    reasons: Float64Array,
    reason: number,
    database: { queries: number },
  ) {
    this.#node = node;
    this.#reasons = reasons;
    this.#reason = reason;
    this.#database = database;
  }

  add(): void {
    this.#node.select++;
    this.#reasons[this.#reason] = (this.#reasons[this.#reason] as number) + 1;
    this.#database.queries++;
  }
}

/** The sums of this node, by reason. */
function ofNode(nodes: (Float64Array | undefined)[], node: NodeId): Float64Array {
  const known = nodes[node];
  if (known !== undefined) return known;
  const fresh = new Float64Array(routeReasons.length);
  nodes[node] = fresh;
  return fresh;
}

function add(sums: Float64Array, why: RouteReason, amount: number): void {
  const index = REASON_INDEX[why];
  sums[index] = (sums[index] as number) + amount;
}
