/** Reads all stored code of a database on one server, and derives what isolation needs. */
import { setImmediate } from "node:timers/promises";
import { type CatalogQuery, nameKey } from "./catalog_filters.ts";
import { type CodeEffects, effectsOf } from "./code_effects.ts";
import { CodeGraph, type CodeUnit, nodeOf } from "./code_graph.ts";
import { type CodeGraphJson, codeGraphSql } from "./code_graph_sql.ts";
import { mayChangeBuiltin, type SettingName } from "./code_properties.ts";
import { type PlanRisk, planRiskOf } from "./plan_risk.ts";
import { readFunctions, type StoredFunction, type StoredFunctions } from "./stored_functions.ts";
import { analyzeTree } from "./stored_trees.ts";

export type FunctionKind =
  | "computes"
  | "runs_sql"
  /** May create or alter a permanent object. */
  | "defines_objects"
  /** May create a trigger, and some trigger function can change session state. */
  | "adds_effects";

export type CodeScan = {
  readonly effects: CodeEffects;
  readonly planRisk: PlanRisk;
  /** The settings that the code may set for the session. Those of extensions come last. */
  readonly settings: readonly SettingName[];
  /** Whether some code may change a built-in setting for the session. */
  readonly changesBuiltin: boolean;
  /** The worst case of all overloads; undefined if the scan found no such function. */
  kindOf(name: string): FunctionKind | undefined;
  /** These serve to follow later changes. */
  readonly graph: CodeGraph;
  readonly functions: StoredFunctions;
  readonly relationNames: Readonly<Record<string, string>>;
};

export async function scanCode(query: CatalogQuery, previous?: CodeScan): Promise<CodeScan> {
  const [[column = ""] = []] = await query(codeGraphSql);
  const json = JSON.parse(column) as CodeGraphJson;
  const stored = await readFunctions(query, json.functionKeys, previous?.functions ?? new Map());
  const functions = [...stored.values()].sort((a, b) => +a.isInExtension - +b.isInExtension);
  const labels = new Map(functions.map((each) => [nodeOf(each), each.label]));
  const trees = json.trees.map(([node, tree, via]): CodeUnit => {
    const location = via === null ? { function: labels.get(node) ?? node } : { via };
    return { node, properties: analyzeTree(tree), location };
  });
  // Each step may take tens of milliseconds with a large schema.
  await setImmediate();
  const graph = new CodeGraph({ ...json, functions, trees });
  await setImmediate();
  const effects = effectsOf(graph);
  await setImmediate();
  return {
    effects,
    planRisk: planRiskOf(graph),
    settings: [...trees.map((tree) => tree.properties), ...functions].flatMap(
      ({ sessionSettings }) => sessionSettings,
    ),
    changesBuiltin: graph.units.some(({ properties }) => mayChangeBuiltin(properties)),
    kindOf: kindsOf(graph, effects, builtinsOf(json.builtinNames)),
    graph,
    functions: stored,
    relationNames: json.relationNames ?? {},
  };
}

function kindsOf(
  graph: CodeGraph,
  { calls }: CodeEffects,
  builtins: ReadonlySet<string>,
): CodeScan["kindOf"] {
  const callersOf = (matches: (each: StoredFunction) => boolean) =>
    graph.dependentsOf(
      graph.functions
        .filter(matches)
        .map((each) => [nodeOf(each), { reason: "utility_statement" }]),
      { extensionCalls: false, computedTables: false },
    );
  const hasStatefulTrigger = graph.functions.some(
    ({ isTrigger, name }) => isTrigger && calls.of(name),
  );
  const addingEffects = callersOf(({ createsTrigger }) => createsTrigger && hasStatefulTrigger);
  const defining = callersOf(({ definesObject }) => definesObject);
  const kinds = new Map<string, FunctionKind>();
  for (const { name, runsSql } of graph.functions) {
    if (addingEffects.has(`call:${name}`)) kinds.set(name, "adds_effects");
    else if (defining.has(`call:${name}`)) kinds.set(name, "defines_objects");
    else kinds.set(name, runsSql ? "runs_sql" : (kinds.get(name) ?? "computes"));
  }
  return (name) => kinds.get(name) ?? (builtins.has(name) ? "computes" : kinds.get(nameKey(name)));
}

/** The list has thousands of names and depends only on the server version, so scans share it. */
const builtinLists = new Map<string, ReadonlySet<string>>();

function builtinsOf(list: string): ReadonlySet<string> {
  const names = builtinLists.get(list) ?? new Set(list.split(" "));
  builtinLists.set(list, names);
  return names;
}
