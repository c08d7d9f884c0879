/** Compares a generic plan with the plans that the server makes for particular values. */
import type { NotPreparable } from "../../core/base/prepare_outcomes.ts";
import { hasOnlyExactNodes } from "../../core/sql/analysis/exact_plans.ts";
import {
  GenericPlan,
  SMALL_PAGES_MAX,
  type TableFacts,
} from "../../core/sql/analysis/plan_choices.ts";
import {
  type PlanNode,
  parsePlan,
  relationOfNode,
  scannedTables,
} from "../../core/sql/analysis/plan_tree.ts";
import { inlineParameters } from "../../core/sql/syntax/inline_parameters.ts";
import { literal } from "../../core/sql/syntax/quoting.ts";
import type { WatchedTable } from "../session/statements/plan_approval.ts";
import { textValuesOf } from "./bound_values.ts";
import { keyOfTable } from "./catalog_facts.ts";
import type { FactsCaches } from "./facts_cache.ts";
import type { PlanTransaction } from "./plan_transaction.ts";

/** One real execution. These are user data: they are kept only until the check, and never logged. */
export type Sample = {
  /** A Bind body from the format codes on. Undefined if the client had not sent it yet. */
  readonly values: Uint8Array | undefined;
  /** It took much longer than usual. */
  readonly isSlow: boolean;
};

export type ExplainedStatement = {
  readonly transaction: PlanTransaction;
  readonly caches: FactsCaches;
  readonly sql: string;
  readonly standardStrings: boolean;
  readonly parameterTypes: readonly number[];
  readonly limitParameters: readonly number[];
  readonly plan: PlanNode;
  readonly tables: readonly WatchedTable[];
  /** The server logs all SQL, but not whole parameter values. */
  readonly hidesValues: boolean;
};

/** Each costs one planning. */
const COMMON_VALUES_MAX = 8;
/** The server copies all sampled values once for each parameter. */
const COPIED_SIZE_MAX = 16 * 1024 * 1024;

/** Undefined if no value is expected to run much slower with the generic plan. */
export async function comparePlans(
  statement: ExplainedStatement,
  sample: Sample,
): Promise<NotPreparable | undefined> {
  const { transaction, sql, standardStrings, parameterTypes } = statement;
  const generic = new GenericPlan(statement.plan, await tableFactsOf(statement));
  if (generic.isUnbounded) return "plan_not_bounded";
  // The variants have a column's most common value in their text.
  if (statement.hidesValues) return generic.needsComparison ? "audited" : undefined;
  if (!generic.needsComparison && !sample.isSlow) return undefined;

  // A generic plan assumes that a LIMIT returns a tenth of the rows.
  const limits = statement.limitParameters.map((number) => [number, "1"] as const);
  const common = await commonValuesOf(statement, generic);
  if (common.length > COMMON_VALUES_MAX) return "plan_not_bounded";
  const sampled = sampledValues(sample, parameterTypes);
  const withLimits = sampled.size === 0 && limits.length > 0 ? [limits] : [];
  const variants = [...withLimits, ...common.map((constant) => [...limits, constant])].map(
    (constants) => inlineParameters(sql, new Map(constants), standardStrings),
  );
  const explained = [
    ...(await transaction.explainVariants(variants, parameterTypes)),
    ...(sampled.size > 0 ? [await explainSample(statement, new Map([...limits, ...sampled]))] : []),
  ];
  const plans = explained.map(parsePlan);
  if (!plans.every((plan) => plan !== undefined)) return "plan_not_bounded";
  if (!plans.every(hasOnlyExactNodes)) return "unsupported";
  return generic.matches(plans) ? undefined : "plan_not_bounded";
}

async function tableFactsOf(
  statement: ExplainedStatement,
): Promise<ReadonlyMap<string, TableFacts>> {
  const { transaction, caches, plan, tables } = statement;
  const large = tables.filter(({ pages }) => pages > SMALL_PAGES_MAX).map(({ key }) => key);
  const indexes = await caches.indexes.get(transaction, large);
  return new Map(
    scannedTables(plan).map((table) => {
      const key = keyOfTable(table);
      const pages = tables.find((each) => each.key === key)?.pages ?? 0;
      return [table.key, { pages, indexes: indexes.get(key) ?? [] }];
    }),
  );
}

/** For each parameter that is compared with a column, that column's most common value. */
async function commonValuesOf({ transaction, caches }: ExplainedStatement, generic: GenericPlan) {
  const comparisons = new Map(
    generic.comparisons.flatMap(({ scan, column, number, isArray }) => {
      const table = relationOfNode(scan);
      const key = table && keyOfTable(table, column);
      return key === undefined ? [] : [[`${key} ${number}`, { key, number, isArray }] as const];
    }),
  );
  const keys = [...comparisons.values()].map(({ key }) => key);
  const values = await caches.commonValues.get(transaction, keys);
  return [...comparisons.values()].flatMap(({ key, number, isArray }) => {
    const common = values.get(key);
    return common ? [[number, literal(isArray ? common.array : common.value)] as const] : [];
  });
}

function sampledValues({ values }: Sample, types: readonly number[]): ReadonlyMap<number, string> {
  const isUsable = values !== undefined && values.length * types.length <= COPIED_SIZE_MAX;
  return isUsable ? textValuesOf(values, types) : new Map();
}

async function explainSample(
  { transaction, caches, sql, standardStrings, parameterTypes }: ExplainedStatement,
  sampled: ReadonlyMap<number, string>,
): Promise<string> {
  const names = await caches.typeNames.get(transaction, parameterTypes.map(String));
  const unknown = new Map<number, string>();
  const values = parameterTypes.map((oid, index) => {
    const [number, type] = [index + 1, `${names.get(String(oid))}`];
    const value = sampled.get(number);
    // A subquery hides the NULL from the planner.
    if (value === undefined) unknown.set(number, `(SELECT $${number})::${type}`);
    return value === undefined ? undefined : { value, type };
  });
  const variant = inlineParameters(sql, unknown, standardStrings);
  return await transaction.explainCustom(variant, parameterTypes, values);
}
