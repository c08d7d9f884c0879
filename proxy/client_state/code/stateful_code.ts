/** Determines which relations and functions reach code that may change session state. */
import type { Likelihood } from "../../../core/sql/analysis/code_analysis.ts";
import { nameKey } from "./source_patterns.ts";
import type { StoredFunction } from "./stored_functions.ts";

/**
 * Something that runs code. Relations and calls are identified by `nameKey`, functions by OID.
 * `unnamed` stands for all operators, casts, aggregates and domains, which source does not reveal.
 */
export type CodeNode =
  | `${"read" | "write" | "call" | "function"}:${string}`
  | "domains"
  | "unnamed";
export type Dependency = readonly [from: CodeNode, to: CodeNode];

export type CodeGraph = {
  readonly dependencies: readonly Dependency[];
  /** Only `likely` changes count here, or views such as pg_stat_statements would be stateful. */
  readonly extensionCalls: readonly Dependency[];
  /** Nodes that call a stateful built-in function themselves. */
  readonly stateful: readonly CodeNode[];
};

/** `stateless`: runs user-defined code, which creates no state but may remove some. */
const effects = ["nothing", "stateless", "stateful"] as const;
export type FunctionEffect = (typeof effects)[number];

export const worseOf = (a: FunctionEffect, b: FunctionEffect): FunctionEffect =>
  effects.indexOf(a) >= effects.indexOf(b) ? a : b;

export class StatefulCode {
  readonly #nodes: ReadonlySet<CodeNode>;
  /** Whether reading any relation may change state. */
  readonly isInReads: boolean;
  readonly isInWrites: boolean;

  constructor(graph: CodeGraph, functions: readonly StoredFunction[]) {
    const dependencies: Dependency[] = [
      ["unnamed", "domains"],
      ...graph.dependencies,
      ...functions.flatMap(dependenciesOf),
    ];
    const likely = withDependents(
      [...graph.stateful, ...nodesOf(functions, "likely")],
      [...dependencies, ...graph.extensionCalls],
    );
    this.#nodes = withDependents([...likely, ...nodesOf(functions, "possible")], dependencies);
    const nodes = [...this.#nodes];
    this.isInReads = nodes.some((node) => node.startsWith("read:"));
    this.isInWrites = nodes.some((node) => node.startsWith("write:") || node === "domains");
  }

  isInReadOf(relation: string): boolean {
    return this.#nodes.has(`read:${nameKey(relation)}`);
  }

  /** Column types are not tracked, so a stateful domain affects all tables. */
  isInWriteOf(relations: readonly string[]): boolean {
    return relations.some(
      (name) => this.#nodes.has("domains") || this.#nodes.has(`write:${nameKey(name)}`),
    );
  }

  /** The worst effect per name. `functions` must include all that they call. */
  effectsOf(functions: readonly StoredFunction[]): ReadonlyMap<string, FunctionEffect> {
    const stateful = withDependents(
      [...this.#nodes, ...nodesOf(functions, "likely"), ...nodesOf(functions, "possible")],
      functions.flatMap(dependenciesOf),
    );
    const byName = new Map<string, FunctionEffect>();
    for (const { name, runsSql } of functions) {
      if (stateful.has(`call:${name}`)) byName.set(name, "stateful");
      else byName.set(name, runsSql ? "stateless" : (byName.get(name) ?? "nothing"));
    }
    return byName;
  }
}

const nodesOf = (functions: readonly StoredFunction[], likelihood: Likelihood): CodeNode[] =>
  functions
    .filter(({ changesState }) => changesState === likelihood)
    .map(({ oid }): CodeNode => `function:${oid}`);

function dependenciesOf(stored: StoredFunction): Dependency[] {
  const node: CodeNode = `function:${stored.oid}`;
  const dependencies: Dependency[] = [[`call:${stored.name}`, node]];
  if (stored.runsSql) dependencies.push([node, "unnamed"]);
  for (const name of stored.calls) dependencies.push([node, `call:${name}`]);
  for (const name of stored.readTables) dependencies.push([node, `read:${name}`]);
  for (const name of stored.writtenTables) dependencies.push([node, `write:${name}`]);
  return dependencies;
}

/** These nodes and all that depend on them, directly or not. */
function withDependents(
  nodes: readonly CodeNode[],
  dependencies: readonly Dependency[],
): ReadonlySet<CodeNode> {
  const dependents = Map.groupBy(dependencies, ([, to]) => to);
  const found = new Set(nodes);
  for (const node of found) {
    // A write also evaluates the relation's policies or view definition.
    if (node.startsWith("read:")) found.add(`write:${node.slice("read:".length)}`);
    for (const [from] of dependents.get(node) ?? []) found.add(from);
  }
  return found;
}
