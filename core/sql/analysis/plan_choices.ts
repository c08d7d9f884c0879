/**
 * Decides whether a generic plan can be much worse than a custom plan for some values. Only scans
 * of large tables matter: any plan is quick on a small one.
 */
import { type Condition, conditionsOf } from "./plan_conditions.ts";
import { isWriteNode, type PlanNode, planKey, planNodes, relationOfNode } from "./plan_tree.ts";

export type IndexFacts = {
  readonly name: string;
  /** The number of key columns of a unique index; otherwise 0. */
  readonly uniqueKeys: number;
  /** The names in its keys and its predicate. */
  readonly names: readonly string[];
};

/** The indexes of each large table, by `RelationName.key`. */
export type LargeTables = ReadonlyMap<string, readonly IndexFacts[]>;

/** `column = $n` in a scan. */
export type Comparison = NonNullable<Condition["parameter"]> & {
  readonly scan: PlanNode;
  readonly column: string;
};

/** In the planner's units: about 25 random pages. A better plan could save little more than its planning. */
const CHEAP_COST = 100;
/** A plan that is estimated to cost this many times more was made for a different amount of data. */
const HEAVY_FACTOR = 10;
/** These nodes return a row as soon as their outer input has one. */
const streamingNodes = new Set(["Nested Loop", "LockRows", "Subquery Scan", "Result"]);

const costOf = (node: PlanNode): number => node["Total Cost"] ?? Number.POSITIVE_INFINITY;

const scansOf = (plan: PlanNode): readonly PlanNode[] =>
  planNodes(plan).filter((node) => node["Relation Name"] !== undefined && !isWriteNode(node));

/** The scan itself, or the index scans that build its bitmap. */
const indexScansOf = (scan: PlanNode): readonly PlanNode[] =>
  scan["Index Name"] !== undefined
    ? [scan]
    : (scan.Plans ?? []).filter((each) => /^Bitmap/.test(each["Node Type"])).flatMap(indexScansOf);

const indexConditionsOf = (scan: PlanNode): readonly Condition[] =>
  indexScansOf(scan).flatMap((each) => conditionsOf(each["Index Cond"]));

/** Equal for scans that read the same rows. */
function accessOf(scan: PlanNode): string {
  const keys = new Set(indexConditionsOf(scan).map(({ key }) => key));
  return keys.size === 0 ? `index ${scan["Index Name"]}` : JSON.stringify([...keys].sort());
}

const sortCount = (plan: PlanNode): number =>
  planNodes(plan).filter((node) => node["Node Type"].endsWith("Sort")).length;

/** A generic plan, from EXPLAIN VERBOSE. */
export class GenericPlan {
  readonly #plan: PlanNode;
  readonly #tables: LargeTables;
  /** The scans of large tables, except for lookups by a unique key. */
  readonly #scans: readonly PlanNode[];

  constructor(plan: PlanNode, tables: LargeTables) {
    this.#plan = plan;
    this.#tables = tables;
    this.#scans = scansOf(plan).filter(
      (scan) =>
        this.#indexesOf(scan) !== undefined &&
        !this.#everyIndexScan(scan, (index, keys) => index?.uniqueKeys === keys.length),
    );
  }

  /** Whether the values can change how a large table is best scanned. */
  get needsComparison(): boolean {
    return this.#scans.length > 0;
  }

  /** Whether the plan is unsafe for values that no comparison would try, such as a wide range. */
  get isUnbounded(): boolean {
    // EXPLAIN omits the partitions that it pruned with NULL parameters.
    if (planNodes(this.#plan).some((node) => node["Subplans Removed"])) return true;
    return this.#scans.some((scan) => !this.#isLookup(scan) && !this.#endsAtLimit(scan));
  }

  /** The parameters whose most common value may need another plan. */
  get comparisons(): readonly Comparison[] {
    // Before PostgreSQL 17, the results of subplans also look like parameters.
    const subplanResults = planNodes(this.#plan).flatMap(
      (node) => node["Subplan Name"]?.match(/(?<=\$)\d+/g)?.map(Number) ?? [],
    );
    return this.#scans.flatMap((scan) =>
      [...indexConditionsOf(scan), ...conditionsOf(scan.Filter)].flatMap(({ parameter, key }) =>
        parameter === undefined || subplanResults.includes(parameter.number)
          ? []
          : { ...parameter, scan, column: key },
      ),
    );
  }

  /** Whether it is about as good as each of these custom plans. */
  matches(customPlans: readonly PlanNode[]): boolean {
    const plan = this.#plan;
    const isHeavy = (custom: PlanNode) =>
      costOf(custom) > Math.max(CHEAP_COST, HEAVY_FACTOR * costOf(plan));
    if (customPlans.some((custom) => isHeavy(custom) && planKey(custom) !== planKey(plan)))
      return false;
    return this.#scans.every((scan) => {
      const isCheap = (each: PlanNode) => costOf(each) <= CHEAP_COST;
      let isAlwaysCheap = isCheap(scan);
      for (const custom of customPlans) {
        const other = scansOf(custom).find(({ Alias }) => Alias === scan.Alias);
        if (other === undefined || accessOf(other) !== accessOf(scan)) return false;
        // An index order can spare a LIMIT most of the rows.
        if (!isCheap(other) && sortCount(custom) < sortCount(plan)) return false;
        isAlwaysCheap &&= isCheap(other);
      }
      return isAlwaysCheap || !this.#hasAlternativeIndex(scan);
    });
  }

  #indexesOf(scan: PlanNode): readonly IndexFacts[] | undefined {
    return this.#tables.get(relationOfNode(scan)?.key ?? "");
  }

  /** False for a sequential scan. `keys` are the index's equality conditions, at least one. */
  #everyIndexScan(
    scan: PlanNode,
    test: (index: IndexFacts | undefined, keys: readonly Condition[]) => boolean,
  ): boolean {
    const indexScans = indexScansOf(scan);
    const passes = (each: PlanNode) => {
      const index = this.#indexesOf(scan)?.find(({ name }) => name === each["Index Name"]);
      const equalities = conditionsOf(each["Index Cond"]).filter(({ isEquality }) => isEquality);
      const keys = [...new Map(equalities.map((each) => [each.key, each])).values()];
      return keys.length > 0 && test(index, keys);
    };
    return indexScans.length > 0 && indexScans.every(passes);
  }

  /** pg_stats has no common values for an expression, so equality on one bounds nothing. */
  #isLookup(scan: PlanNode): boolean {
    return this.#everyIndexScan(scan, (_, keys) => keys.some(({ isOnColumn }) => isOnColumn));
  }

  /** Whether the scan follows an index until a LIMIT is reached, and no value can delay that. */
  #endsAtLimit(scan: PlanNode): boolean {
    const outerInput = (node: PlanNode) =>
      node.Plans?.find((each) => each["Subplan Name"] === undefined);
    const streams = (node: PlanNode | undefined): boolean =>
      node === scan ||
      (node !== undefined && streamingNodes.has(node["Node Type"]) && streams(outerInput(node)));
    const limit = planNodes(this.#plan).find(
      (node) => node["Node Type"] === "Limit" && streams(outerInput(node)),
    );
    if (limit === undefined || scan["Index Name"] === undefined) return false;
    return planNodes(limit)
      .flatMap((node) => [
        node.Filter,
        node["Join Filter"],
        node === scan ? undefined : node["Index Cond"],
      ])
      .flatMap(conditionsOf)
      .every(({ isVariable }) => !isVariable);
  }

  /** Whether another index could serve a filter, which a rare value would prefer. */
  #hasAlternativeIndex(scan: PlanNode): boolean {
    const used = indexScansOf(scan).map((each) => each["Index Name"]);
    const others = this.#indexesOf(scan)?.filter(({ name }) => !used.includes(name)) ?? [];
    return conditionsOf(scan.Filter)
      .flatMap(({ isVariable, columns }) => (isVariable ? columns : []))
      .some((column) => others.some(({ names }) => names.includes(column)));
  }
}
