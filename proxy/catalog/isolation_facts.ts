/** Derives from the model what the isolation of clients needs. */
import { isPlainCustomName } from "../../core/sql/analysis/code/findings.ts";
import type { Reference } from "../../core/sql/analysis/code/references.ts";
import { nameKey } from "./catalog_filters.ts";
import {
  type CodeEffects,
  callersOfNodes,
  effectsOf,
  type StateSource,
  untrackedStateOf,
} from "./code_effects.ts";
import { type Causes, type CodeGraph, type CodeNode, nodeOf, nodesOf } from "./code_graph.ts";
import { mayChangeBuiltin, SETTINGS_MAX, type SettingName } from "./code_properties.ts";
import { type DatabaseModel, derived } from "./database_model.ts";
import { type PlanRisk, planRiskOf } from "./plan_risk.ts";
import { SettingFacts } from "./setting_facts.ts";
import type { StoredFunction } from "./stored_functions.ts";

export type FunctionKind =
  | "computes"
  | "runs_sql"
  /** May create or alter a permanent object. */
  | "defines_objects"
  /** May create a trigger, and some trigger function can change session state. */
  | "adds_effects";

export type IsolationFacts = {
  readonly effects: CodeEffects;
  readonly untrackedState: ReadonlyMap<CodeNode, readonly StateSource[]>;
  /** The state that a statement with this reference may create. */
  untrackedStateOf(reference: Reference): readonly StateSource[];
  readonly planRisk: PlanRisk;
  /** The settings that the code may set for the session. Those of extensions come last. */
  readonly settings: readonly SettingName[];
  /** The custom settings that the user's code reads. */
  readonly readSettings: readonly string[];
  readonly customSettings: SettingFacts;
  /** What runs code that executes SQL which its source does not show. */
  readonly dynamicCallers: CodeEffects;
  /** What runs a function of the user's, which a migration can replace. */
  readonly functionCallers: CodeEffects;
  /** What runs one that is declared VOLATILE, and so may be meant to have side effects. */
  readonly volatileCallers: CodeEffects;
  /** What runs code that calls currval() or lastval(). Undefined if there is no such code. */
  readonly currvalCallers: CodeEffects | undefined;
  /** Whether a sequence has CACHE above 1. */
  readonly hasCachedSequences: boolean;
  /** Whether some code may change a built-in setting for the session. */
  readonly changesBuiltin: boolean;
  /** Whether a function of the user's with this name is declared VOLATILE. */
  isVolatile(name: string): boolean;
  /** The worst case of all overloads; undefined if the model has no such function. */
  kindOf(name: string): FunctionKind | undefined;
  /** Whether a call of a function or a write to a table of this name may create or alter a permanent object. */
  mayDefineObjects(name: string): boolean;
};

export const isolationFactsOf = derived((model): IsolationFacts => {
  const { graph } = model;
  const effects = effectsOf(graph);
  const untrackedState = untrackedStateOf(graph);
  const defining = callersOf(graph, ({ definesObject }) => definesObject);
  const replaceable = graph.functions.filter(
    ({ isCompiled, extension }) => !isCompiled && !extension,
  );
  const volatile = replaceable.filter(({ volatility }) => volatility === "v");
  const volatileNames = new Set(volatile.map(({ name }) => nameKey(name)));
  const readingCurrval = graph.units.filter(({ properties }) => properties.readsCurrval);
  const dynamic = graph.units.filter(({ properties }) => properties.runsDynamicSql);
  const read = graph.units.flatMap(({ node, properties }) =>
    graph.isInExtension(node) ? [] : properties.readSettings,
  );
  return {
    effects,
    untrackedState,
    untrackedStateOf: (reference) =>
      untrackedState.size === 0
        ? []
        : nodesOf(model, reference).flatMap((node) => untrackedState.get(node) ?? []),
    planRisk: planRiskOf(graph),
    settings: graph.units.flatMap(({ properties }) => properties.sessionSettings),
    readSettings: [...new Set(read)].filter(isPlainCustomName).slice(0, SETTINGS_MAX),
    dynamicCallers: callersOfNodes(
      graph,
      dynamic.map(({ node }) => node),
    ),
    customSettings: new SettingFacts(graph),
    functionCallers: callersOfNodes(graph, replaceable.map(nodeOf)),
    volatileCallers: callersOfNodes(graph, volatile.map(nodeOf)),
    currvalCallers:
      readingCurrval.length === 0
        ? undefined
        : callersOfNodes(
            graph,
            readingCurrval.map(({ node }) => node),
          ),
    hasCachedSequences: model.objects.hasCachedSequences,
    changesBuiltin: graph.units.some(({ properties }) => mayChangeBuiltin(properties)),
    isVolatile: (name) => volatileNames.has(nameKey(name)),
    kindOf: kindsOf(model, effects, defining),
    mayDefineObjects: (name) =>
      defining.size > 0 &&
      (defining.has(`write:${nameKey(name)}`) || defining.has(`call:${nameKey(name)}`)),
  };
});

const callersOf = (graph: CodeGraph, matches: (each: StoredFunction) => boolean): Causes =>
  graph.dependentsOf(
    graph.functions.filter(matches).map((each) => [nodeOf(each), { reason: "utility_statement" }]),
    { extensionCalls: false, computedTables: false },
  );

function kindsOf(
  { graph, objects }: DatabaseModel,
  { calls }: CodeEffects,
  defining: Causes,
): IsolationFacts["kindOf"] {
  const hasStatefulTrigger = graph.functions.some(
    ({ isTrigger, name }) => isTrigger && calls.of(name),
  );
  const addingEffects = callersOf(
    graph,
    ({ createsTrigger }) => createsTrigger && hasStatefulTrigger,
  );
  const kinds = new Map<string, FunctionKind>();
  for (const each of graph.functions) {
    const name = nameKey(each.name);
    if (addingEffects.has(`call:${name}`)) kinds.set(name, "adds_effects");
    else if (defining.has(`call:${name}`)) kinds.set(name, "defines_objects");
    else kinds.set(name, each.runsSql ? "runs_sql" : (kinds.get(name) ?? "computes"));
  }
  const builtins = objects.builtins.byName;
  return (name) => kinds.get(name) ?? (builtins.has(name) ? "computes" : kinds.get(nameKey(name)));
}
