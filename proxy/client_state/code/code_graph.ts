/** The call graph of a database: which relations and functions reach which code. */
import type { IsolationCause } from "../../../core/admin/isolation.ts";
import type { CodeProperties } from "./code_properties.ts";
import type { StoredFunction } from "./stored_functions.ts";

/**
 * Something that runs code. Relations and calls are identified by `nameKey`, so they match in any
 * schema; functions by OID. `unnamed` stands for all operators, casts, aggregates and domains, which
 * source does not reveal. `any_read` and `any_write` stand for a computed table name.
 */
export type CodeNode =
  | `${"read" | "write" | "call" | "function"}:${string}`
  | "domains"
  | "unnamed"
  | "any_read"
  | "any_write";

/** `via` describes the trigger, view or policy that makes the call. */
export type Dependency = readonly [from: CodeNode, to: CodeNode, via?: string | null];

/** A function's source or a stored parse tree. */
export type CodeUnit = {
  readonly node: CodeNode;
  readonly properties: CodeProperties;
  readonly location: Pick<IsolationCause, "function" | "via">;
};

export type Causes = ReadonlyMap<CodeNode, IsolationCause>;

/** The optional edges to follow. */
export type Edges = { readonly extensionCalls: boolean; readonly computedTables: boolean };

export const nodeOf = ({ oid }: StoredFunction): CodeNode => `function:${oid}`;

export class CodeGraph {
  readonly functions: readonly StoredFunction[];
  readonly units: readonly CodeUnit[];
  /** By target. */
  readonly #dependencies: ReadonlyMap<CodeNode, readonly Dependency[]>;
  readonly #extensionCalls: ReadonlyMap<CodeNode, readonly Dependency[]>;

  constructor(parts: {
    readonly functions: readonly StoredFunction[];
    readonly trees: readonly CodeUnit[];
    readonly dependencies: readonly Dependency[];
    readonly extensionCalls: readonly Dependency[];
  }) {
    const { functions, trees, dependencies, extensionCalls } = parts;
    this.functions = functions;
    const sources = functions.map((each) => ({
      node: nodeOf(each),
      properties: each,
      location: { function: each.label },
    }));
    this.units = [...sources, ...trees];
    const all: Dependency[] = [
      ["unnamed", "domains"],
      ...dependencies,
      ...functions.flatMap(dependenciesOf),
    ];
    this.#dependencies = Map.groupBy(all, ([, to]) => to);
    this.#extensionCalls = Map.groupBy(extensionCalls, ([, to]) => to);
  }

  /** These nodes and all that reach them, each with the nearest cause. */
  dependentsOf(targets: Iterable<readonly [CodeNode, IsolationCause]>, edges: Edges): Causes {
    const found = new Map(targets);
    const add = (node: CodeNode, cause: IsolationCause, via?: string | null) => {
      if (!found.has(node)) found.set(node, via && !cause.via ? { ...cause, via } : cause);
    };
    for (const [node, cause] of found) {
      // A write also evaluates the relation's policies or view definition.
      if (node.startsWith("read:")) add(`write:${node.slice("read:".length)}`, cause);
      if (edges.computedTables && node.startsWith("read:")) add("any_read", cause);
      if (edges.computedTables && node.startsWith("write:")) add("any_write", cause);
      for (const [from, , via] of this.#dependencies.get(node) ?? []) add(from, cause, via);
      if (!edges.extensionCalls) continue;
      for (const [from, , via] of this.#extensionCalls.get(node) ?? []) add(from, cause, via);
    }
    return found;
  }
}

function dependenciesOf(stored: StoredFunction): Dependency[] {
  const node = nodeOf(stored);
  const dependencies: Dependency[] = [[`call:${stored.name}`, node]];
  if (stored.runsSql) dependencies.push([node, "unnamed"]);
  if (stored.readsComputedTable) dependencies.push([node, "any_read"]);
  if (stored.writesComputedTable) dependencies.push([node, "any_write"]);
  for (const name of stored.calls) dependencies.push([node, `call:${name}`]);
  for (const name of stored.readTables) dependencies.push([node, `read:${name}`]);
  for (const name of stored.writtenTables) dependencies.push([node, `write:${name}`]);
  return dependencies;
}
