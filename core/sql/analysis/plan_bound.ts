/** Decides whether a generic plan reads few rows for all parameter values. */
import { quoteName } from "../syntax/quoting.ts";
import { filterConditions, indexConditions } from "./plan_conditions.ts";
import {
  indexRows,
  isContiguous,
  matchingRows,
  type TableBounds,
  type TableFacts,
  tableBounds,
  UNBOUNDED,
} from "./plan_scans.ts";
import { type PlanNode, planNodes, relationOfNode } from "./plan_tree.ts";

/** The most rows that a bounded plan may read, and as many more per join, which is costly to plan. */
export const ROW_BUDGET = 1000;
/** Every partition in a plan is locked and opened, even if it returns nothing. */
const ROWS_PER_PARTITION = 10;
/** A plan with more scans is not worth loading the facts of its tables. */
export const SCANS_MAX = ROW_BUDGET / ROWS_PER_PARTITION;

export type PlanBound = "bounded" | "bounded_while_small" | "unbounded";

/** `tables` is keyed by `RelationName.key`. `limit` is the result of `largestLimit`. */
export function planBound(
  plan: PlanNode,
  tables: ReadonlyMap<string, TableFacts>,
  limit: number,
): PlanBound {
  const joins = planNodes(plan).filter((node) => node["Join Type"] !== undefined);
  const budget = ROW_BUDGET * (1 + joins.length);
  const fits = (boundsOf: (table: TableFacts) => TableBounds): boolean => {
    const bounds = new Map([...tables].map(([key, table]) => [key, boundsOf(table)]));
    return costOf(plan, { plan, tables: bounds, limit, ctes: new Map() }).read <= budget;
  };
  if (fits(boundsAfterGrowth)) return "bounded";
  const boundsNow = (table: TableFacts) =>
    (isSettled(table) ? tableBounds : boundsAfterGrowth)(table);
  return fits(boundsNow) ? "bounded_while_small" : "unbounded";
}

/**
 * A table that is empty, or has grown since ANALYZE, may be in the middle of an import. Autovacuum
 * never analyzes one with few rows, and the planner then prefers its indexes anyway.
 */
const isSettled = ({ pages, analyzedPages, analyzedRows }: TableFacts): boolean =>
  analyzedRows < 0 ? pages === 1 : analyzedRows > 0 && pages <= analyzedPages;

/** Only the indexes of a small table say anything about its future. */
function boundsAfterGrowth(table: TableFacts): TableBounds {
  const bounds = tableBounds(table);
  if (bounds.rows > ROW_BUDGET) return bounds;
  return { rows: UNBOUNDED, indexes: table.indexes, rowsPerValue: () => UNBOUNDED };
}

type Context = {
  readonly plan: PlanNode;
  readonly tables: ReadonlyMap<string, TableBounds>;
  readonly limit: number;
  /** Cached by name, as a chain of CTEs would otherwise take exponential time. */
  readonly ctes: Map<string, Cost>;
};

/** The worst case of one execution of a node. All counts are at least 1. */
type Cost = {
  /** Rows read by the node and its descendants. */
  readonly read: number;
  readonly returned: number;
  /** Rows for which the node evaluates its conditions. */
  readonly tested: number;
};

const uniform = (rows: number): Cost => ({ read: rows, returned: rows, tested: rows });
const unbounded = uniform(UNBOUNDED);
const sum = (counts: readonly number[]): number => counts.reduce((a, b) => a + b, 0);

const isSubplan = (node: PlanNode): boolean => node["Subplan Name"] !== undefined;
const inputsOf = (node: PlanNode) => node.Plans?.filter((child) => !isSubplan(child)) ?? [];

/** `demand` is the number of rows after which the parent stops reading. */
function costOf(node: PlanNode, context: Context, demand = UNBOUNDED): Cost {
  // A filter can discard any number of rows before the demand is met.
  const cost = ownCost(node, context, node.Filter === undefined ? demand : UNBOUNDED);
  const conditions = [node.Filter, node["Join Filter"], node["Hash Cond"], node["Merge Cond"]];
  const isInCondition = conditions.some((text) => text?.includes("SubPlan"));
  const evaluations = isInCondition ? cost.tested : cost.returned;
  const subplans = (node.Plans ?? []).filter(isSubplan).map((subplan) => {
    const loops = subplan["Parent Relationship"] === "InitPlan" ? 1 : evaluations;
    return loops * costOf(subplan, context).read;
  });
  return { ...cost, read: cost.read + sum(subplans), returned: Math.min(cost.returned, demand) };
}

function ownCost(node: PlanNode, context: Context, demand: number): Cost {
  switch (node["Node Type"]) {
    case "Seq Scan":
    case "Index Scan":
    case "Index Only Scan":
    case "Bitmap Heap Scan":
      return scanCost(node, context, demand);
    case "Values Scan":
      return uniform(node["Plan Rows"] ?? UNBOUNDED);
    case "CTE Scan":
      return cteCost(node, context);
    case "Nested Loop":
    case "Hash Join":
    case "Merge Join":
      return joinCost(node, context, demand);
    case "Limit":
      return inputCost(node, context, context.limit);
    case "Append":
    case "Merge Append":
      // EXPLAIN omits the partitions that it pruned with NULL parameters.
      return node["Subplans Removed"] ? unbounded : inputCost(node, context, demand);
    case "Result":
    case "LockRows":
    case "Subquery Scan":
      return inputCost(node, context, demand);
    case "Aggregate": {
      if (node["Grouping Sets"] !== undefined) return unbounded;
      const cost = inputCost(node, context);
      return node.Strategy === "Plain" ? { ...cost, returned: 1 } : cost;
    }
    case "Group":
    case "Hash":
    case "Incremental Sort":
    case "Materialize":
    case "Memoize":
    case "ModifyTable":
    case "SetOp":
    case "Sort":
    case "Unique":
    case "WindowAgg":
      return inputCost(node, context);
    default:
      return unbounded;
  }
}

/** For a node that returns at most the rows of its inputs. */
function inputCost(node: PlanNode, context: Context, demand = UNBOUNDED): Cost {
  const costs = inputsOf(node).map((input) => costOf(input, context, demand));
  if (costs.length === 0) return uniform(1);
  const readMin = costs.length > 1 ? ROWS_PER_PARTITION : 1;
  const returned = sum(costs.map((cost) => cost.returned));
  const read = sum(costs.map((cost) => Math.max(cost.read, readMin)));
  return { read, returned, tested: returned };
}

function scanCost(node: PlanNode, context: Context, demand: number): Cost {
  const table = context.tables.get(relationOfNode(node)?.key ?? "");
  if (table === undefined) return unbounded;
  const read = scannedRows(node, table, demand);
  const matching = matchingRows(table, filterConditions(node.Filter, node.Alias ?? ""));
  return { read, returned: Math.min(read, matching), tested: read };
}

function scannedRows(node: PlanNode, table: TableBounds, demand: number): number {
  if (node["Node Type"] === "Seq Scan") return Math.min(table.rows, demand);
  const indexName = node["Index Name"];
  // A bitmap is complete before its first row is returned.
  if (indexName === undefined)
    return sum(inputsOf(node).map((bitmap) => scannedRows(bitmap, table, UNBOUNDED)));
  // Early releases of PostgreSQL 12 quote the name.
  const index = table.indexes.find(({ name }) => [name, quoteName(name)].includes(indexName));
  if (index === undefined) return UNBOUNDED;
  const conditions = indexConditions(node["Index Cond"]);
  const rows = indexRows(table, index, conditions);
  return isContiguous(index, conditions) ? Math.min(rows, demand) : rows;
}

/** The query of the CTE is an InitPlan, and its cost is counted there. */
function cteCost(node: PlanNode, context: Context): Cost {
  const name = `CTE ${node["CTE Name"]}`;
  const cached = context.ctes.get(name);
  if (cached !== undefined) return cached;
  const [query, ...others] = planNodes(context.plan).filter(
    (each) => each["Subplan Name"] === name,
  );
  if (query === undefined || others.length > 0) return unbounded;
  const cost = uniform(costOf(query, context).returned);
  context.ctes.set(name, cost);
  return cost;
}

function joinCost(node: PlanNode, context: Context, demand: number): Cost {
  const [outerNode, innerNode] = inputsOf(node);
  if (outerNode === undefined || innerNode === undefined) return unbounded;
  const type = node["Join Type"] ?? "";
  const isLoop = node["Node Type"] === "Nested Loop";
  const needsOneMatch = type === "Semi" || type === "Anti" || node["Inner Unique"] === true;
  const stopsAtFirstRow = isLoop && needsOneMatch && node["Join Filter"] === undefined;
  // Only a left join returns a row for every outer row.
  const outer = costOf(outerNode, context, isLoop && type === "Left" ? demand : UNBOUNDED);
  const inner = costOf(innerNode, context, stopsAtFirstRow ? 1 : UNBOUNDED);
  const pairs = outer.returned * inner.returned;
  const unmatched = type.startsWith("Right") || type === "Full" ? inner.returned : 0;
  const returned = (needsOneMatch ? outer.returned : pairs) + unmatched;
  if (!isLoop) {
    const tested = node["Inner Unique"] ? outer.returned + inner.returned : pairs;
    return { read: Math.max(outer.read + inner.read, returned), returned, tested };
  }
  const isStored = innerNode["Node Type"] === "Materialize";
  const read = outer.read + (isStored ? inner.read + pairs : outer.returned * inner.read);
  return { read, returned, tested: pairs };
}
