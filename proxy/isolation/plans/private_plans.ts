/**
 * Finds the statements whose plans no other client may use. A function's cached plan keeps the value
 * of a literal such as 'now', or of a date in the time zone that other code had set.
 */
import type { IsolationCause } from "../../../core/reports/isolation/isolation.ts";
import type { StatementAnalysis } from "../../../core/sql/analysis/analyze.ts";
import { CodeEffects, unscanned } from "../../catalog/code_effects.ts";
import { nodeOf } from "../../catalog/code_graph.ts";
import { type DatabaseModel, derived } from "../../catalog/database_model.ts";
import { dateDependentFunctions } from "../../catalog/plan_risk.ts";
import { effectOfStatement } from "../../catalog/statement_reach.ts";

/** Defined if the statement may run such a function. Until the first scan, any call counts. */
export function privatePlanCauseOf(
  model: DatabaseModel | undefined,
  analysis: StatementAnalysis,
): IsolationCause | undefined {
  if (model === undefined) return analysis.userFunctions.length > 0 ? unscanned.cause : undefined;
  const { callers } = factsOf(model);
  return callers && effectOfStatement(callers, analysis)?.cause;
}

export const hasPrivatePlans = (model: DatabaseModel | undefined): boolean =>
  model !== undefined && factsOf(model).callers !== undefined;

const factsOf = derived(({ graph }) => {
  const relative = graph.functions
    .filter(({ code, extension }) => code.hasRelativeTime && !extension)
    .map((each) => [nodeOf(each), { reason: "relative_time", function: each.label }] as const);
  const targets = [...dateDependentFunctions(graph), ...relative];
  if (targets.length === 0) return { callers: undefined };
  const causes = graph.dependentsOf(targets, { extensionCalls: true, computedTables: true });
  const effects = [...causes].map(([node, cause]) => [node, { ...unscanned, cause }] as const);
  return { callers: new CodeEffects(new Map(effects)) };
});
