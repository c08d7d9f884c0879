/** The call graph of a database: which relations and functions reach which code. */
import type { IsolationCause } from "../../core/admin/isolation.ts";
import { nameKey } from "./catalog_filters.ts";
import type { CodeNode, Dependency } from "./code_nodes.ts";
import type { CodeProperties } from "./code_properties.ts";
import { entryOf, indirectDependencies, mentionOf, runsUserCode } from "./indirect_calls.ts";
import type { AttachedCode, CatalogObjects, Oid } from "./objects.ts";
import type { StoredFunction } from "./stored_functions.ts";

export type { CodeNode };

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
    this.units = [...trees, ...sources];
    const all: Dependency[] = [...dependencies, ...functions.flatMap(dependenciesOf)];
    this.#dependencies = Map.groupBy(all, ([, to]) => to);
    this.#extensionCalls = Map.groupBy(extensionCalls, ([, to]) => to);
  }

  /** These nodes and all that reach them, each with the nearest cause. */
  dependentsOf(targets: Iterable<readonly [CodeNode, IsolationCause]>, edges: Edges): Causes {
    const found = new Map(targets);
    const add = (node: CodeNode, cause: IsolationCause, via?: string) => {
      if (!found.has(node)) found.set(node, via && !cause.via ? { ...cause, via } : cause);
    };
    for (const [node, cause] of found) {
      // A write also evaluates the relation's policies or view definition.
      if (node.startsWith("read:")) add(`write:${node.slice("read:".length)}`, cause);
      if (edges.computedTables && node.startsWith("read:")) add("any_read", cause);
      if (edges.computedTables && node.startsWith("write:")) add("any_write", cause);
      if (edges.computedTables && /^mention:\w/.test(node)) add("any_type", cause);
      for (const [from, , via] of this.#dependencies.get(node) ?? []) add(from, cause, via);
      if (!edges.extensionCalls) continue;
      for (const [from, , via] of this.#extensionCalls.get(node) ?? []) add(from, cause, via);
    }
    return found;
  }
}

/** Functions of extensions come last, so that a cause names the user's own code first. */
export function graphOf(
  { relations, attached, inheritance, cascades, typeUses, builtins }: CatalogObjects,
  functions: ReadonlyMap<Oid, StoredFunction>,
): CodeGraph {
  const trees: CodeUnit[] = [];
  const dependencies: Dependency[] = [];
  const extensionCalls: Dependency[] = [];
  /** The nodes of operators, casts and domains. */
  const entries = new Set<CodeNode>();
  const depend = (from: CodeNode | undefined, to: CodeNode | undefined) => {
    if (from !== undefined && to !== undefined) dependencies.push([from, to]);
  };
  /** Undefined if the access runs no code. */
  const accessTo = (access: "read" | "write", oid: Oid): CodeNode | undefined => {
    const relation = relations.get(oid);
    return relation && relation.kind !== "m" ? `${access}:${nameKey(relation.name)}` : undefined;
  };

  for (const code of attached) {
    const { kind, owner, properties } = code;
    const runBy = runners[kind];
    const isOfRelation = runBy === "read" || runBy === "write";
    const isOfFunction = runBy === "function";
    const node = isOfRelation
      ? accessTo(runBy, owner)
      : isOfFunction
        ? (`function:${owner}` as const)
        : entryOf(code);
    if (node === undefined) continue;
    if (runBy === "expression") {
      // Extensions have hundreds of harmless operators, whose signatures would connect their types to all code.
      const called = code.functions.flatMap(
        (oid) => functions.get(oid) ?? builtins.byOid.get(oid) ?? [],
      );
      if (properties === undefined && code.types.length === 0 && !called.some(runsUserCode))
        continue;
      entries.add(node);
    }
    const relation = isOfRelation ? relations.get(owner) : undefined;
    const via = isOfFunction ? undefined : describe(code, `${relation?.schema}.${relation?.name}`);
    const location = via ? { via } : { function: functions.get(owner)?.label ?? node };
    if (properties !== undefined) trees.push({ node, properties, location });
    // Functions, and triggers on the user's own tables, are checked in full even if they call an extension.
    const isCheckedInFull = kind === "body" || (kind === "trigger" && !relation?.isInExtension);
    for (const called of code.functions.flatMap((oid) => functions.get(oid) ?? [])) {
      if (isCheckedInFull || !called.extension) dependencies.push([node, nodeOf(called), via]);
      else extensionCalls.push([node, nodeOf(called), via]);
    }
    for (const type of code.types) depend(node, mentionOf(type));
    for (const used of code.relations) {
      depend(node, accessTo("read", used));
      if (kind.endsWith("policy")) continue;
      depend(isOfRelation ? accessTo("write", owner) : node, accessTo("write", used));
    }
  }
  for (const [from, to] of [...inheritance, ...cascades])
    depend(accessTo("write", from), accessTo("write", to));
  const sorted = [...functions.values()].sort((a, b) => +!!a.extension - +!!b.extension);
  for (const each of indirectDependencies(entries, typeUses, sorted)) dependencies.push(each);
  return new CodeGraph({ functions: sorted, trees, dependencies, extensionCalls });
}

/** What runs each kind of code. SELECT FOR UPDATE evaluates an UPDATE policy. */
const runners = {
  ...({ view: "read", select_policy: "read", update_policy: "read" } as const),
  ...({ write_policy: "write", rule: "write", trigger: "write" } as const),
  ...({ default: "write", constraint: "write", body: "function", aggregate: "function" } as const),
  ...({ domain: "expression", operator: "expression", cast: "expression" } as const),
};

function describe({ kind, name }: AttachedCode, qualified: string): string {
  if (kind === "view") return `view ${qualified}`;
  if (kind === "default") return `a column default of ${qualified}`;
  if (kind === "cast") return "a cast";
  if (kind === "domain" || kind === "operator") return `${kind} ${name}`;
  return `${kind.endsWith("policy") ? "policy" : kind} ${name} on ${qualified}`;
}

function dependenciesOf(stored: StoredFunction): Dependency[] {
  const node = nodeOf(stored);
  const dependencies: Dependency[] = [[`call:${nameKey(stored.name)}`, node]];
  if (stored.readsComputedTable) dependencies.push([node, "any_read"]);
  if (stored.writesComputedTable) dependencies.push([node, "any_write"]);
  for (const name of stored.calls) dependencies.push([node, `call:${name}`]);
  for (const name of stored.readTables) dependencies.push([node, `read:${name}`]);
  for (const name of stored.writtenTables) dependencies.push([node, `write:${name}`]);
  return dependencies;
}
