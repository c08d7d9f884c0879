import type { NodeId } from "../../core/base/state.ts";
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CacheLookup } from "./catalog_lookups.ts";

/** Lookups that must run first, and their node: a standby, or the primary by default. */
export type FreshnessLookups = {
  readonly lookups: readonly CacheLookup[];
  readonly node: NodeId | undefined;
};

/** With `read_consistency`: whether a node has all changes that a read must see. */
export interface Freshness {
  /**
   * Whether this node has all changes that the statement must see. Without `analysis`, it may read
   * any table.
   */
  of(analysis: StatementAnalysis | undefined, node: NodeId): "fresh" | "stale" | FreshnessLookups;
  /**
   * Whether this node is known to be fresh enough for a stateless read outside a transaction.
   * Neither sends nor schedules queries.
   */
  isFresh(analysis: StatementAnalysis, node: NodeId): boolean;
  /**
   * Whether this node is known to have the changes that another one lacks, after `of` has returned
   * "stale" for that one. Sends no queries.
   */
  isFreshFallback(node: NodeId): boolean;
  /**
   * Whether every decision queries the servers. Routing a statement twice would then loop forever.
   */
  readonly alwaysQueries?: boolean;
  /** Whether the session may have seen a change on a standby that is not visible on the primary yet. */
  readonly isAhead: boolean;
}
