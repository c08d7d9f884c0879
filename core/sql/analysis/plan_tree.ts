/** Reads the output of EXPLAIN (FORMAT JSON). Only VERBOSE adds the schemas. */
import { createHash } from "node:crypto";
import { qualifiedName, type RelationName } from "../syntax/parse_tree.ts";

export type PlanNode = {
  readonly "Node Type": string;
  readonly "Parent Relationship"?: string;
  readonly "Subplan Name"?: string;
  readonly "Subplans Removed"?: number;
  readonly "Total Cost"?: number;
  readonly "Plan Rows"?: number;
  readonly Operation?: string;
  readonly Strategy?: string;
  readonly Schema?: string;
  readonly "Relation Name"?: string;
  readonly Alias?: string;
  readonly "Index Name"?: string;
  readonly "Index Cond"?: string;
  readonly Filter?: string;
  readonly "Join Type"?: string;
  readonly "Join Filter"?: string;
  readonly Plans?: readonly PlanNode[];
};

/** Undefined unless there is exactly one plan. Rules can produce none or several. */
export function parsePlan(json: string): PlanNode | undefined {
  try {
    const plans: readonly { readonly Plan?: PlanNode }[] = JSON.parse(json);
    return plans.length === 1 ? plans[0]?.Plan : undefined;
  } catch {
    return undefined;
  }
}

export const planNodes = (node: PlanNode): readonly PlanNode[] => [
  node,
  ...(node.Plans ?? []).flatMap(planNodes),
];

export const relationOfNode = (node: PlanNode): RelationName | undefined =>
  node["Relation Name"] === undefined
    ? undefined
    : qualifiedName(node.Schema, node["Relation Name"]);

export const isWriteNode = (node: PlanNode): boolean => node["Node Type"] === "ModifyTable";

/** Excludes the target of an INSERT, whose size does not matter. */
export const scannedTables = (plan: PlanNode): readonly RelationName[] =>
  planNodes(plan).flatMap((node) => (isWriteNode(node) ? [] : (relationOfNode(node) ?? [])));

/** Such as `(SELECT $1)`. */
const isScalarInitPlan = (node: PlanNode): boolean =>
  node["Parent Relationship"] === "InitPlan" &&
  node["Node Type"] === "Result" &&
  node.Plans === undefined;

const shapeOf = (node: PlanNode): unknown => [
  node["Node Type"],
  node["Join Type"] ?? node.Strategy,
  node["Relation Name"],
  node["Index Name"],
  (node.Plans ?? []).filter((each) => !isScalarInitPlan(each)).map(shapeOf),
];

/** Equal for plans that differ only in their estimates. */
export const planKey = (plan: PlanNode): string =>
  createHash("sha256")
    .update(JSON.stringify(shapeOf(plan)))
    .digest("base64url")
    .slice(0, 12);
