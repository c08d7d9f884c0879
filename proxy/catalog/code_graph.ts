/** The call graph of a database: which relations and functions reach which code. */
import type { IsolationCause } from "../../core/reports/isolation/isolation.ts";
import {
  type Access,
  type Reference,
  rowEvents,
  type WriteEvent,
  writeEvents,
} from "../../core/sql/analysis/code/references.ts";
import { nameKey } from "./catalog_filters.ts";
import {
  accessOf,
  builtinNode,
  type CodeNode,
  DDL,
  type Dependency,
  nameNodeOf,
  referenceNode,
  relationNode,
  writesWith,
} from "./code_nodes.ts";
import type { CodeProperties } from "./code_properties.ts";
import { entryOf, indirectDependencies, mentionOf, runsUserCode } from "./indirect_calls.ts";
import type { AttachedCode, BuiltinFunction, CatalogObjects, Oid, Relation } from "./objects.ts";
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
export type Edges = {
  readonly extensionCalls: boolean;
  readonly computedTables: boolean;
  /** From a computed function name to all functions. */
  readonly computedCalls?: boolean;
  /** Excludes unknown statements, possible casts, and all dynamic SQL of extensions. */
  readonly needsEvidence?: boolean;
};

/** The subset of `DatabaseModel` used here. */
export interface Catalogs {
  readonly objects: CatalogObjects;
  relationsNamed(name: Omit<Reference, "access">): readonly Relation[];
  functionsNamed(name: Omit<Reference, "access">): readonly (StoredFunction | BuiltinFunction)[];
}

export const nodeOf = ({ oid }: StoredFunction): CodeNode => `function:${oid}`;

export class CodeGraph {
  readonly functions: readonly StoredFunction[];
  readonly units: readonly CodeUnit[];
  /** The functions that only a trigger can call. */
  readonly #triggers: ReadonlySet<CodeNode>;
  readonly #inExtensions: ReadonlySet<CodeNode>;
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
    this.#triggers = new Set(
      functions.filter((each) => each.isTrigger || each.isEventTrigger).map(nodeOf),
    );
    this.#inExtensions = new Set(functions.filter((each) => each.extension).map(nodeOf));
    this.units = [...trees, ...sources];
    this.#dependencies = Map.groupBy(dependencies, ([, to]) => to);
    this.#extensionCalls = Map.groupBy(extensionCalls, ([, to]) => to);
  }

  /** These nodes and all that reach them, each with the nearest cause. */
  dependentsOf(targets: Iterable<readonly [CodeNode, IsolationCause]>, edges: Edges): Causes {
    const found = new Map(targets);
    const add = (node: CodeNode, cause: IsolationCause, via?: string) => {
      if (!found.has(node)) found.set(node, via && !cause.via ? { ...cause, via } : cause);
    };
    const followsUnknown = edges.computedTables && !edges.needsEvidence;
    for (const [node, cause] of found) {
      const named = nameNodeOf(node);
      if (named !== undefined) {
        const access = accessOf(node);
        add(named, cause);
        if (access === "read") for (const write of writesWith(node)) add(write, cause);
        if (access !== "call" && edges.computedTables) add(`any:${access}`, cause);
        if (access !== "call" && followsUnknown) add("any:statement", cause);
      }
      if (edges.computedCalls && this.#isCallable(node)) add("any:call", cause);
      if (followsUnknown && /^mention:\w/.test(node)) add("any:type", cause);
      const skipsExtensions = edges.needsEvidence && node.startsWith("any:");
      for (const [from, , via] of this.#dependencies.get(node) ?? [])
        if (!skipsExtensions || !this.isInExtension(from)) add(from, cause, via);
      if (!edges.extensionCalls) continue;
      for (const [from, , via] of this.#extensionCalls.get(node) ?? []) add(from, cause, via);
    }
    return found;
  }

  isInExtension(node: CodeNode): boolean {
    return this.#inExtensions.has(node);
  }

  /** The function may be newer than the graph. */
  #isCallable(node: CodeNode): boolean {
    return node.startsWith("function:") && !this.#triggers.has(node);
  }

  /** These nodes, and the relations and references that have their names. The names may be new. */
  withHomonyms(nodes: readonly CodeNode[]): readonly CodeNode[] {
    const names = new Set<CodeNode | undefined>(nodes);
    const found = [...nodes];
    for (const node of nodes) {
      const [, access, name] = /^(read|write):(.*)/s.exec(node) ?? [];
      if (access === undefined) continue;
      names.add(`write:${name}`);
      const accesses = access === "read" ? (["read", ...writeEvents] as const) : writeEvents;
      for (const each of accesses) found.push(`${each}:${name}\0`);
    }
    for (const node of this.#dependencies.keys()) if (names.has(nameNodeOf(node))) found.push(node);
    return found;
  }
}

/** The functions or relations that the reference may use. */
export function nodesOf(catalogs: Catalogs, reference: Reference): readonly CodeNode[] {
  const { access, name } = reference;
  if (access !== "call")
    return catalogs.relationsNamed(reference).map((each) => relationNode(access, each));
  if (name === DDL) return [`call:${DDL}`];
  const found = catalogs.functionsNamed(reference);
  // The packages of orafce have names such as register(), but are rarely in search_path.
  const isHidden = reference.schema === undefined && found.some(isUsersOwn);
  return found
    .filter((each) => !isHidden || !("language" in each) || each.extension !== "orafce")
    .map((each): CodeNode => ("language" in each ? nodeOf(each) : builtinNode(each.name)));
}

const isUsersOwn = (each: StoredFunction | BuiltinFunction): boolean =>
  "language" in each && each.extension === null;

/** Functions of extensions come last, so that a cause names the user's own code first. */
export function graphOf(
  catalogs: Catalogs,
  functions: ReadonlyMap<Oid, StoredFunction>,
): CodeGraph {
  const { relations, attached, inheritance, cascades, typeUses, builtins } = catalogs.objects;
  const trees: CodeUnit[] = [];
  const dependencies: Dependency[] = [];
  const extensionCalls: Dependency[] = [];
  /** The nodes of operators, casts and domains. */
  const entries = new Set<CodeNode>();
  const depend = (from: CodeNode | undefined, to: CodeNode | undefined) => {
    if (from !== undefined && to !== undefined) dependencies.push([from, to]);
  };
  /** Undefined if the access runs no code. */
  const accessTo = (access: Access, oid: Oid): CodeNode | undefined => {
    const relation = relations.get(oid);
    return relation && relation.kind !== "m" ? relationNode(access, relation) : undefined;
  };
  const propagate = (from: Oid, to: Oid, events: Propagation) => {
    for (const [event, caused] of events) depend(accessTo(event, from), accessTo(caused, to));
  };

  const runs = attached.flatMap((code) => {
    const runBy = runners[code.kind];
    if (runBy === "function") return { code, node: `function:${code.owner}` as const };
    if (runBy === "expression") return { code, node: entryOf(code) };
    const accesses = runBy === "read" ? [runBy] : (code.events ?? rowEvents);
    return accesses.map((access) => ({ code, node: accessTo(access, code.owner) }));
  });
  for (const { code, node } of runs) {
    if (node === undefined) continue;
    const { kind, owner, properties } = code;
    const runBy = runners[kind];
    const isOfRelation = runBy === "read" || runBy === "write";
    const isOfFunction = runBy === "function";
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
    // A rule may write its own table with another command, as a soft delete does.
    if (kind === "rule") for (const event of rowEvents) depend(node, accessTo(event, owner));
    for (const used of code.relations) {
      depend(node, accessTo("read", used));
      if (kind === "view") propagate(owner, used, sameEvent);
      else if (!kind.endsWith("policy"))
        for (const event of rowEvents) depend(node, accessTo(event, used));
    }
  }
  for (const [parent, child] of inheritance) propagate(parent, child, toChild);
  for (const [from, to] of cascades) propagate(from, to, byForeignKey);
  const sorted = [...functions.values()].sort((a, b) => +!!a.extension - +!!b.extension);
  const indirect = indirectDependencies(entries, typeUses, sorted).flatMap((each) =>
    ofRelations(catalogs, each),
  );
  return new CodeGraph({
    functions: sorted,
    trees,
    dependencies: [...dependencies, ...indirect, ...sourceDependencies(catalogs, sorted)],
    extensionCalls,
  });
}

/** The events that a write causes in another relation. */
type Propagation = readonly (readonly [event: WriteEvent, caused: WriteEvent])[];

const sameEvent: Propagation = writeEvents.map((event) => [event, event]);
/** An UPDATE can move a row to another partition. */
const toChild: Propagation = [...sameEvent, ["update", "insert"], ["update", "delete"]];
const byForeignKey: Propagation = [
  ["update", "update"],
  ["delete", "delete"],
  ["delete", "update"],
];

/** Makes an edge from a relation's name start at each relation of that name. */
function ofRelations(catalogs: Catalogs, [from, to]: Dependency): readonly Dependency[] {
  const [, access, name] = /^(read|write):(.*)/s.exec(from) ?? [];
  if (name === undefined) return [[from, to]];
  return (access === "read" ? (["read"] as const) : rowEvents)
    .flatMap((each) => nodesOf(catalogs, { access: each, schema: undefined, name }))
    .map((node) => [node, to]);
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

/** Each distinct reference is a node, or a schema per tenant would need a quadratic number of edges. */
function sourceDependencies(
  catalogs: Catalogs,
  functions: readonly StoredFunction[],
): readonly Dependency[] {
  const dependencies: Dependency[] = [];
  const resolved = new Set<CodeNode>();
  for (const stored of functions) {
    const node = nodeOf(stored);
    dependencies.push([`call:${nameKey(stored.name)}`, node]);
    if (stored.isEventTrigger && !stored.isCompiled) dependencies.push([`call:${DDL}`, node]);
    for (const access of stored.computedAccesses) dependencies.push([node, `any:${access}`]);
    if (stored.code.dynamicSql === "statement") dependencies.push([node, "any:statement"]);
    for (const reference of stored.references) {
      const name = referenceNode(reference);
      dependencies.push([node, name]);
      if (resolved.has(name)) continue;
      resolved.add(name);
      for (const target of nodesOf(catalogs, reference)) dependencies.push([name, target]);
    }
  }
  return dependencies;
}
