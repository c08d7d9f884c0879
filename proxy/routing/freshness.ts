import type { NodeId } from "../../core/base/state.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import type { CacheQuestion } from "../cache/cache_questions.ts";

/** Queries that must be answered first, and the node for them: a standby, or by default the primary. */
export type FreshnessQuestions = {
  readonly questions: readonly CacheQuestion[];
  readonly node: NodeId | undefined;
};

/** With `read_consistency`: whether a node has all changes that a read must see. */
export interface Freshness {
  /**
   * Whether this node has all changes that the statement must see. With `facts` undefined it may read any
   * table.
   */
  of(facts: StatementFacts | undefined, node: NodeId): "shown" | "missing" | FreshnessQuestions;
  /**
   * Whether this node is known to have all changes that a plain read outside of a transaction must see. Sends
   * no queries, and plans none.
   */
  shows(facts: StatementFacts, node: NodeId): boolean;
  /**
   * Whether this node is known to have the changes that another one lacks, after `of` has returned
   * "missing" for that one. Sends no queries.
   */
  showsInstead(node: NodeId): boolean;
  /** Whether each decision asks the servers anew. Two decisions for one statement would never end. */
  readonly alwaysAsks?: true;
  /** Whether the session may have seen a change on a standby that is not visible on the primary yet. */
  readonly isAhead: boolean;
}
