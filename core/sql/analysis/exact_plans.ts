/**
 * Decides whether a plan returns the same rows as any other plan for its statement. Extensions can
 * add scans and index access methods that do not, such as approximate nearest-neighbor search.
 */
import { type PlanNode, planNodes } from "./plan_tree.ts";

/** The OIDs of the built-in index access methods. */
export const exactAccessMethods = {
  btree: 403,
  hash: 405,
  gist: 783,
  gin: 2742,
  brin: 3580,
  spgist: 4000,
} as const;

/** Omits Custom Scan, Foreign Scan and Sample Scan. */
const exactNodes: ReadonlySet<string> = new Set([
  ...["Seq Scan", "Index Scan", "Index Only Scan", "Tid Scan", "Tid Range Scan"],
  ...["Bitmap Heap Scan", "Bitmap Index Scan", "BitmapAnd", "BitmapOr"],
  ...["Subquery Scan", "Function Scan", "Table Function Scan", "Values Scan"],
  ...["CTE Scan", "WorkTable Scan", "Recursive Union", "Append", "Merge Append", "SetOp"],
  ...["Nested Loop", "Merge Join", "Hash Join", "Hash", "Materialize", "Memoize"],
  ...["Sort", "Incremental Sort", "Group", "Aggregate", "WindowAgg", "Unique", "Limit"],
  ...["Result", "ProjectSet", "Gather", "Gather Merge", "LockRows", "ModifyTable"],
]);

export const hasOnlyExactNodes = (plan: PlanNode): boolean =>
  planNodes(plan).every((node) => exactNodes.has(node["Node Type"]));

/** `plan` is from EXPLAIN VERBOSE, which prints `a <-> b` or `a OPERATOR(schema.<->) b`. */
export function usesOperator(plan: PlanNode, operators: readonly string[]): boolean {
  const text = JSON.stringify(plan);
  return operators.some((name) => text.includes(` ${name} `) || text.includes(`.${name}) `));
}

/** An index of an access method that is not known to be exact. */
export type InexactIndex = {
  readonly name: string;
  /** Its access method has only ordering operators, so a statement needs one of them to use it. */
  readonly isOrderingOnly: boolean;
};

/** Whether this plan uses one of the indexes of its tables, or a plan for other values could. */
export const mayUseIndex = (plan: PlanNode, indexes: readonly InexactIndex[]): boolean =>
  indexes.some(
    ({ name, isOrderingOnly }) =>
      !isOrderingOnly || planNodes(plan).some((node) => node["Index Name"] === name),
  );
