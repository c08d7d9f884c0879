/** Which custom settings a statement may read through views, policies and functions. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { mayBeCustom } from "../../core/sql/analysis/code/findings.ts";
import { callersOfNodes } from "./code_effects.ts";
import type { SettingName } from "./code_properties.ts";
import { derived } from "./database_model.ts";
import { effectOfStatement } from "./statement_reach.ts";

const none: readonly never[] = [];

/** A statement that reaches any reader counts as reading all their settings, which needs one traversal. */
export const storedSettingReadsOf = derived(({ graph }) => {
  const readers = graph.units.filter(({ properties }) => properties.readSettings.some(mayBeCustom));
  const names = new Set(readers.flatMap(({ properties }) => properties.readSettings));
  const customNames = [...names].filter(mayBeCustom);
  const nodes = readers.map(({ node }) => node);
  const callers = nodes.length > 0 ? callersOfNodes(graph, nodes) : undefined;
  return (analysis: StatementAnalysis): readonly SettingName[] =>
    callers && effectOfStatement(callers, analysis) ? customNames : none;
});
