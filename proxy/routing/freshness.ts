import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";

/**
 * What the session must do before the read is routed again: `wait` for the WAL fence, `acquire` a
 * connection, query the primary's `position` or `check` the standby's on its own connection, or
 * `reject` the statement.
 */
export type FenceStep = { readonly step: "wait" | "acquire" | "position" | "check" | "reject" };

/** `faster`: the primary would respond before the standby is known to be fresh. */
export type Visibility = "fresh" | "stale" | "faster" | FenceStep;

/** With `read_consistency`: whether a node has all changes that a read must see. */
export interface Freshness {
  /** `analysis` is undefined if the statement is unknown. */
  of(analysis: StatementAnalysis | undefined, node: NodeId): Visibility;
  /** Whether the current read has waited for its standby. */
  readonly hasWaited?: boolean;
}

/** A session's WAL fence. It ignores what a read accesses, so routes are cached without it. */
export interface SessionFence extends Freshness {
  /** Whether the statement would read from a standby that stands in for a missing primary. */
  lacksPrimary(analysis: StatementAnalysis, cluster: ClusterState): boolean;
  /** The standby whose replay a read is waiting for, if any. */
  readonly awaitedNode: NodeId | undefined;
  /** The standby that the last decision was about. */
  readonly node: NodeId | undefined;
  /** If a read waits for the primary for lack of a current standby, routes it again once this one is current. */
  retry(node: NodeId): void;
  /** Discards the fence point, because the client may have seen later commits. */
  invalidate(): void;
  /** The waiting message is retried afterwards. */
  run(step: FenceStep, protocol: "simple" | "extended"): void;
  onClientData(): void;
  onNodeData(node: NodeId, chunk: Uint8Array): void;
  onCacheHit(): void;
  onCancel(): void;
}
