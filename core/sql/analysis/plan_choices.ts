/**
 * Decides whether a generic plan can be much worse than a custom plan for some values. Only scans
 * of large tables matter, and loops that scan a small one repeatedly.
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

/** Only a large table needs its `indexes`. */
export type TableFacts = { readonly pages: number; readonly indexes: readonly IndexFacts[] };

/** About 1,000 rows. */
export const SMALL_PAGES_MAX = 16;

/** `column = $n` in a scan. */
export type Comparison = NonNullable<Condition["parameter"]> & {
  readonly scan: PlanNode;
  readonly column: string;
};

/** In the planner's units: about 25 random pages. A better plan could save little more than its planning. */
const CHEAP_COST = 100;
/** A plan that is estimated to cost this many times more was made for a different amount of data. */
const HEAVY_FACTOR = 10;
const FEW_ROWS = 100;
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

const scanWithAlias = (plan: PlanNode, { Alias }: PlanNode): PlanNode | undefined =>
  scansOf(plan).find((each) => each.Alias === Alias);

/** Whether the custom plan expects far more work or rows than the generic one. */
function isHeavier(custom: PlanNode, generic: PlanNode): boolean {
  const rowsOf = (scan: PlanNode | undefined) => scan?.["Plan Rows"] ?? 0;
  const hasMoreRows = (scan: PlanNode) =>
    rowsOf(scanWithAlias(custom, scan)) > Math.max(FEW_ROWS, HEAVY_FACTOR * rowsOf(scan));
  if (costOf(custom) > Math.max(CHEAP_COST, HEAVY_FACTOR * costOf(generic))) return true;
  return loopsOf(generic).some(({ outer }) => scansOf(outer).some(hasMoreRows));
}

/** The nested loops that read a whole table for each outer row. */
const loopsOf = (plan: PlanNode) =>
  planNodes(plan).flatMap((node) => {
    const [outer, inner] = node.Plans?.filter((each) => each["Subplan Name"] === undefined) ?? [];
    if (node["Node Type"] !== "Nested Loop" || outer === undefined || inner === undefined)
      return [];
    const rescanned = scansOf(inner).filter(
      (scan) => !indexConditionsOf(scan).some(({ isEquality }) => isEquality),
    );
    return rescanned.length === 0 ? [] : { outer, rescanned };
  });

/** Whether only a range or a pattern limits its rows, of which a generic plan expects very few. */
function dependsOnRange(scan: PlanNode): boolean {
  const conditions = [...indexConditionsOf(scan), ...conditionsOf(scan.Filter)].filter(
    ({ isVariable }) => isVariable,
  );
  return conditions.length > 0 && !conditions.some(({ isEquality }) => isEquality);
}

const sortCount = (plan: PlanNode): number =>
  planNodes(plan).filter((node) => node["Node Type"].endsWith("Sort")).length;

/** A generic plan, from EXPLAIN VERBOSE. */
export class GenericPlan {
  readonly #plan: PlanNode;
  /** By `RelationName.key`. */
  readonly #tables: ReadonlyMap<string, TableFacts>;
  /** The scans of large tables, except for lookups by a unique key. */
  readonly #scans: readonly PlanNode[];

  constructor(plan: PlanNode, tables: ReadonlyMap<string, TableFacts>) {
    this.#plan = plan;
    this.#tables = tables;
    this.#scans = scansOf(plan).filter(
      (scan) =>
        this.#pagesOf([scan]) > SMALL_PAGES_MAX &&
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
    const isQuadratic = loopsOf(this.#plan).some(
      ({ outer, rescanned }) =>
        this.#pagesOf(
          scansOf(outer).filter((scan) => dependsOnRange(scan) && !this.#endsAtLimit(scan)),
        ) *
          this.#pagesOf(rescanned) >
        SMALL_PAGES_MAX,
    );
    return (
      isQuadratic || this.#scans.some((scan) => !this.#isLookup(scan) && !this.#endsAtLimit(scan))
    );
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
    if (customPlans.some((custom) => isHeavier(custom, plan) && planKey(custom) !== planKey(plan)))
      return false;
    return this.#scans.every((scan) => {
      const isCheap = (each: PlanNode) => costOf(each) <= CHEAP_COST;
      let isAlwaysCheap = isCheap(scan);
      for (const custom of customPlans) {
        const other = scanWithAlias(custom, scan);
        if (other === undefined || accessOf(other) !== accessOf(scan)) return false;
        // An index order can spare a LIMIT most of the rows.
        if (!isCheap(other) && sortCount(custom) < sortCount(plan)) return false;
        isAlwaysCheap &&= isCheap(other);
      }
      return isAlwaysCheap || !this.#hasAlternativeIndex(scan);
    });
  }

  #factsOf(scan: PlanNode): TableFacts | undefined {
    return this.#tables.get(relationOfNode(scan)?.key ?? "");
  }

  #pagesOf(scans: readonly PlanNode[]): number {
    return scans.reduce((sum, scan) => sum + (this.#factsOf(scan)?.pages ?? 0), 0);
  }

  /** False for a sequential scan. `keys` are the index's equality conditions, at least one. */
  #everyIndexScan(
    scan: PlanNode,
    test: (index: IndexFacts | undefined, keys: readonly Condition[]) => boolean,
  ): boolean {
    const indexScans = indexScansOf(scan);
    const passes = (each: PlanNode) => {
      const index = this.#factsOf(scan)?.indexes.find(({ name }) => name === each["Index Name"]);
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
    const others = this.#factsOf(scan)?.indexes.filter(({ name }) => !used.includes(name)) ?? [];
    return conditionsOf(scan.Filter)
      .flatMap(({ isVariable, columns }) => (isVariable ? columns : []))
      .some((column) => others.some(({ names }) => names.includes(column)));
  }
}
