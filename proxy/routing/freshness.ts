import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import type { CacheQuestion } from "../cache/cache_questions.ts";

/** Lookups that must run first, and their node: a standby, or the primary by default. */
export type FreshnessQuestions = {
  readonly questions: readonly CacheQuestion[];
  readonly node: NodeId | undefined;
};

/** With `read_consistency`: whether a node has all changes that a read must see. */
export interface Freshness {
  /**
   * Whether this node has all changes that the statement must see. Without `analysis`, it may read
   * any table.
   */
  of(facts: StatementFacts | undefined, node: NodeId): "shown" | "missing" | FreshnessQuestions;
  /**
   * Whether this node is known to be fresh enough for a stateless read outside a transaction.
   * Neither sends nor schedules queries.
   */
  shows(facts: StatementFacts, node: NodeId): boolean;
  /**
   * Whether this node is known to have the changes that another one lacks, after `of` has returned
   * "missing" for that one. Sends no queries.
   */
  showsInstead(node: NodeId): boolean;
  /**
   * Whether every decision queries the servers. Routing a statement twice would then loop forever.
   */
  readonly alwaysAsks?: true;
  /** Whether the session may have seen a change on a standby that is not visible on the primary yet. */
  readonly isAhead: boolean;
}
