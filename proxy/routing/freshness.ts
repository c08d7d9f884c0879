import type { ClusterState, NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CacheLookup, CatalogLookup } from "./catalog_lookups.ts";

/** Lookups that must run first, and their node: a standby, or the primary by default. */
export type FreshnessLookups = {
  readonly lookups: readonly CacheLookup[];
  readonly node: NodeId | undefined;
  /** Set instead of `lookups` if the model of the database is needed. */
  readonly catalog?: readonly CatalogLookup[];
};

/**
 * What the session must do before the read is routed again: `wait` for the WAL fence, `acquire` a
 * connection, `check` the position on that connection, or `reject` the statement.
 */
export type FenceStep = { readonly step: "wait" | "acquire" | "check" | "reject" };

/** `faster`: the primary would respond before the standby is known to be fresh. */
export type Visibility = "fresh" | "stale" | "faster" | FreshnessLookups | FenceStep;

/** With `read_consistency`: whether a node has all changes that a read must see. */
export interface Freshness {
  /**
   * Whether this node has all changes that the statement must see. Without `analysis`, it may read
   * any table.
   */
  of(analysis: StatementAnalysis | undefined, node: NodeId): Visibility;
  /** Like `of`, after that has returned "stale" for another node. */
  ofFallback(node: NodeId, analysis: StatementAnalysis): Visibility;
  /** If a read waits for the primary for lack of a current standby, routes it again once this one is current. */
  retry(node: NodeId): void;
  /** Whether the current read has waited for its standby. */
  readonly hasWaited?: boolean;
}

/** Freshness by tracking which tables were written. */
export interface TrackedFreshness extends Freshness {
  /**
   * Whether this node is known to be fresh enough for a stateless read outside a transaction.
   * Neither sends nor schedules queries.
   */
  isFresh(analysis: StatementAnalysis, node: NodeId): boolean;
  /** Whether the session may have seen a change on a standby that is not visible on the primary yet. */
  readonly isAhead: boolean;
}

/** Freshness by the WAL fence. It ignores what a read accesses, so routes are cached without it. */
export interface SessionFence extends Freshness {
  /** Whether the statement would read from a standby that stands in for a missing primary. */
  lacksPrimary(analysis: StatementAnalysis, cluster: ClusterState): boolean;
  /** The standby whose replay a read is waiting for, if any. */
  readonly awaitedNode: NodeId | undefined;
  /** The waiting message is retried afterwards. */
  run(step: FenceStep, protocol: "simple" | "extended"): void;
  onClientData(): void;
  onNodeData(node: NodeId, chunk: Uint8Array): void;
  onCancel(): void;
}

export const isFence = (freshness: Freshness | undefined): freshness is SessionFence =>
  freshness !== undefined && "run" in freshness;

export const isFenceStep = (value: Visibility | "ahead" | undefined): value is FenceStep =>
  typeof value === "object" && "step" in value;
