/** The session state that a statement may create through stored code, as far as its source shows. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { Reference } from "../../core/sql/analysis/code/references.ts";
import type { UntrackedState } from "../../core/sql/analysis/code/untracked_state.ts";
import { nameKey } from "./catalog_filters.ts";
import { isSettingName } from "./code_effects.ts";
import { type CodeGraph, type CodeNode, nodeOf, nodesOf } from "./code_graph.ts";
import { derived } from "./database_model.ts";
import { IMPLICIT, mentionOf } from "./indirect_calls.ts";
import { isolationFactsOf } from "./isolation_facts.ts";
import { usesCatalog } from "./statement_reach.ts";
import type { StoredFunction } from "./stored_functions.ts";

/** A bitmask of `codeState` values. */
export type CodeState = number;

export const codeState = {
  nothing: 0,
  /** An advisory lock, a channel or anything else that a new connection would lack. */
  objects: 1 << 0,
  /** A setting made by a trigger, view, default or policy. Routing tracks only calls. */
  affectsReads: 1 << 1,
  /** State that survives DISCARD ALL. */
  permanent: 1 << 2,
} as const;

export const codeStateOf = derived((model): ((analysis: StatementAnalysis) => CodeState) => {
  const states = statesByNode(model.graph, isolationFactsOf(model).untrackedState);
  if (states.size === 0) return () => codeState.nothing;
  const cache = new WeakMap<StatementAnalysis, CodeState>();
  const nodesIn = (references: readonly Omit<Reference, "access">[], access: Reference["access"]) =>
    references.flatMap((each) => nodesOf(model, { ...each, access }));
  const find = (analysis: StatementAnalysis): CodeState => {
    const { usedTables, readTables, writes, changedTables, userFunctions, statement } = analysis;
    const nodes = [
      ...(usesCatalog(analysis) ? [IMPLICIT, ...analysis.mentions].map(mentionOf) : []),
      ...nodesIn(userFunctions, "call"),
      ...nodesIn(usedTables ?? readTables, "read"),
      ...writes.flatMap((each) => nodesOf(model, each)),
    ];
    // The analysis of a later EXECUTE has no tables.
    for (const name of analysis.prepares.flatMap((each) => each.changedTables))
      nodes.push(`write:${nameKey(name)}`);
    if (statement.kind === "other" && statement.tag === "TruncateStmt")
      for (const name of changedTables)
        nodes.push(...nodesIn([{ schema: undefined, name }], "truncate"));
    const state = nodes.reduce((all, node) => all | (states.get(node) ?? 0), 0);
    cache.set(analysis, state);
    return state;
  };
  return (analysis) => cache.get(analysis) ?? find(analysis);
});

function statesByNode(
  graph: CodeGraph,
  untracked: ReadonlyMap<CodeNode, readonly { readonly state: UntrackedState }[]>,
): ReadonlyMap<CodeNode, CodeState> {
  const states = new Map<CodeNode, CodeState>();
  const add = (node: CodeNode, state: CodeState) =>
    states.set(node, state | (states.get(node) ?? 0));
  const callersOf = (nodes: readonly CodeNode[]): readonly CodeNode[] => {
    const targets = nodes.map((node) => [node, { reason: "session_object" }] as const);
    return [...graph.dependentsOf(targets, { extensionCalls: true, computedTables: false }).keys()];
  };
  const functions = (test: (each: StoredFunction) => boolean) =>
    graph.functions.filter(test).map(nodeOf);

  const setters = graph.units.filter(({ properties }) => properties.sessionSettings.length > 0);
  const relations = callersOf(setters.map(({ node }) => node)).filter(isRelation);
  for (const node of callersOf(relations)) add(node, codeState.affectsReads | codeState.objects);
  for (const node of callersOf(functions(keepsObject))) add(node, codeState.objects);
  for (const [node, sources] of untracked)
    if (sources.some(({ state }) => isInProcessMemory(state)))
      add(node, codeState.objects | codeState.permanent);
  return states;
}

const isRelation = (node: CodeNode): boolean => !/^(?:function|call|mention|value|any):/.test(node);

/** Most temporary tables of functions are scratch tables, which do not outlive the transaction. */
const keepsTemporaryTable = ({ code, source }: StoredFunction): boolean =>
  code.createsTemporary && code.commands.has("create") && !/\bdrop\b/i.test(source);

const keepsObject = (stored: StoredFunction): boolean =>
  stored.code.sessionObject === "likely" ||
  stored.code.commands.has("listen") ||
  keepsTemporaryTable(stored);

const isInProcessMemory = (state: UntrackedState): boolean =>
  !isSettingName(state) && state.reason !== "prepared_statement";
