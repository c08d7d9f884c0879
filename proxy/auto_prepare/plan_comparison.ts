/** Compares a generic plan with the plans that the server makes for particular values. */
import type { NotPreparable } from "../../core/base/prepare_outcomes.ts";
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
import { type Constants, inlineParameters } from "../../core/sql/syntax/inline_parameters.ts";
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

/** Undefined if no value is expected to run much slower with the generic plan. */
export async function comparePlans(
  statement: ExplainedStatement,
  sample: Sample,
): Promise<NotPreparable | undefined> {
  const { transaction, sql, standardStrings, parameterTypes } = statement;
  const generic = new GenericPlan(statement.plan, await tableFactsOf(statement));
  if (generic.isUnbounded) return "plan_not_bounded";
  // The variants have values in their text.
  if (statement.hidesValues) return generic.needsComparison ? "audited" : undefined;
  if (!generic.needsComparison && !sample.isSlow) return undefined;

  // A generic plan assumes that a LIMIT returns a tenth of the rows.
  const limits = statement.limitParameters.map((number) => [number, "1"] as const);
  const common = await commonValuesOf(statement, generic);
  if (common.length > COMMON_VALUES_MAX) return "plan_not_bounded";
  const variants = [
    new Map([...limits, ...(await sampledConstants(statement, sample))]),
    ...common.map((constant) => new Map([...limits, constant])),
  ]
    .filter(({ size }) => size > 0)
    .map((constants) => inlineParameters(sql, constants, standardStrings));
  const plans = (await transaction.explainVariants(variants, parameterTypes)).map(parsePlan);
  const isHarmless = plans.every((plan) => plan !== undefined) && generic.matches(plans);
  return isHarmless ? undefined : "plan_not_bounded";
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

async function sampledConstants(
  { transaction, caches, parameterTypes }: ExplainedStatement,
  { values }: Sample,
): Promise<Constants> {
  if (values === undefined) return new Map();
  const names = await caches.typeNames.get(transaction, parameterTypes.map(String));
  return new Map(
    [...textValuesOf(values, parameterTypes)].map(([number, value]) => [
      number,
      `${literal(value)}::${names.get(String(parameterTypes[number - 1]))}`,
    ]),
  );
}
