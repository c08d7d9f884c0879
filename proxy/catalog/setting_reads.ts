/** Which custom settings a statement may read through views, policies and functions. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { mayBeCustom } from "../../core/sql/analysis/code/findings.ts";
import { callersOfNodes } from "./code_effects.ts";
import type { SettingName } from "./code_properties.ts";
import { derived } from "./database_model.ts";
import { effectOfStatement } from "./statement_reach.ts";

const none: readonly never[] = [];

/** Each costs a traversal of the code. Beyond this, a statement that reaches any reader counts as reading all. */
const SEPARATE_SETTINGS_MAX = 50;

export const storedSettingReadsOf = derived(({ graph }) => {
  const readers = graph.units.filter(({ properties }) => properties.readSettings.some(mayBeCustom));
  const allNames = new Set(readers.flatMap(({ properties }) => properties.readSettings));
  const customNames = [...allNames].filter(mayBeCustom);
  const groups =
    customNames.length > SEPARATE_SETTINGS_MAX ? [customNames] : customNames.map((name) => [name]);
  const reads = groups.map((names) => {
    const nodes = readers
      .filter(({ properties }) => properties.readSettings.some((name) => names.includes(name)))
      .map(({ node }) => node);
    return { names, callers: callersOfNodes(graph, nodes) };
  });
  return (analysis: StatementAnalysis): readonly SettingName[] =>
    reads.length === 0
      ? none
      : reads
          .filter(({ callers }) => effectOfStatement(callers, analysis))
          .flatMap(({ names }) => names);
});
