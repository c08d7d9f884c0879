/** Derives from the model which tables a statement reads and changes, for the query cache. */
import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import { writingFunctions } from "../../core/sql/analysis/builtin_functions.ts";
import { isPureBody, pureFunctions } from "../../core/sql/analysis/cache_analysis.ts";
import {
  accessesNoTable,
  isTableFreeCall,
  tablesWrittenBy,
} from "../../core/sql/analysis/trigger_code.ts";
import {
  type FunctionName,
  isComparableName,
  qualifiedName,
  type RelationName,
  unqualified,
} from "../../core/sql/syntax/parse_tree.ts";
import { nameKey } from "./catalog_filters.ts";
import { type CodeNode, nodeOf } from "./code_graph.ts";
import {
  type AnyFunction,
  type DatabaseModel,
  derived,
  isStored,
  isSystemSchema,
} from "./database_model.ts";
import { entryOf, IMPLICIT, mentionOf, runsUserCode } from "./indirect_calls.ts";
import type { Oid, Relation } from "./objects.ts";
import { byName } from "./routing_facts.ts";
import type { StoredFunction } from "./stored_functions.ts";
import { SPATIAL_REF_SYS, tableFreeBuiltins } from "./trusted_functions.ts";

/**
 * The properties of the relations of this name. They include those of all relations read through
 * views, inheritance and policies.
 */
export type RelationTraits = {
  /** Whether it is a system catalog or view, reads one, or is a sequence. */
  readonly isSystem: boolean;
  /** Whether it is a foreign table, whose rows may change elsewhere. */
  readonly isForeign: boolean;
  /** Whether it has row-level security or reads a setting, so that the result depends on the user. */
  readonly hasRowSecurity: boolean;
  /** Whether results are cached only if cache_safe_memqcache_table_list has the table. */
  readonly needsSafeList: boolean;
  /** The unqualified name of each table that is read. */
  readonly names: readonly string[];
};

export type FunctionEffect =
  /** The result depends only on the arguments, and the function runs no user's code that could read tables. */
  | "plain"
  /** A read-only built-in function, or one that accesses no table. Its result may change. */
  | "reads"
  /** A user's function that is not volatile, but may change settings. */
  | "runs"
  /** The function may change anything. */
  | "writes";

/** Determines what the body of an immutable SQL function reads. */
export type Analyzer = { analysis(sql: string): StatementAnalysis };

/** Tables are identified by `tableKey`. */
export type CacheFacts = {
  /** Whether a SELECT may run user code through an operator, a cast, `row.f` or an overloaded built-in function. */
  mayHideCalls(analysis: StatementAnalysis): boolean;
  relation(name: RelationName): RelationTraits;
  function(name: FunctionName, analyzer: Analyzer): FunctionEffect;
  /** Whether the function is known to access no table and change no setting. */
  isTableFree(called: FunctionName): boolean;
  /**
   * Tables that a write to these may change: partitions, parents, and targets of triggers and
   * referential actions. "unknown" if other code runs or rows are stored elsewhere.
   */
  affectedTables(names: readonly string[]): readonly string[] | "unknown";
};

export const cacheFactsOf = derived((model): CacheFacts => {
  const stored = [...model.functions.values()];
  const hiding = nodesWithHiddenCalls(model);
  const rowFunctions = new Set(
    stored.filter(({ takesRow }) => takesRow).map(({ name }) => `.${name}`),
  );
  const tableFreeNames = new Set([...tableFreeBuiltins, ...stored.map(({ name }) => name)]);
  for (const each of stored) if (!isTableFree(model, each)) tableFreeNames.delete(each.name);
  return {
    mayHideCalls: ({ mentions, calledFunctions, cache }) =>
      mentions.some((name) => rowFunctions.has(name)) ||
      (hiding.size > 0 &&
        ([IMPLICIT, ...mentions].some((name) => hiding.has(mentionOf(name))) ||
          calledFunctions.some(({ name }) => hiding.has(`call:${nameKey(name)}`)) ||
          cache.reads.some(({ name }) => hiding.has(`read:${nameKey(name)}`)))),
    relation: byName((name) => traitsOf(model, name)),
    function: byName((name, analyzer: Analyzer) => effectOf(model, name, analyzer)),
    isTableFree: (called) => isTableFreeCall(called, tableFreeNames),
    affectedTables: affectedTablesOf(model, tableFreeNames, hiding),
  };
});

/** The nodes that reach user code which the analysis of SQL takes for built-in code. */
function nodesWithHiddenCalls(model: DatabaseModel): ReadonlySet<CodeNode> {
  const overloads = [...model.functions.values()].filter(
    (each) => pureFunctions.has(each.name) && !isPure(model, each),
  );
  const indirect = model.objects.attached.filter(
    (code) =>
      (code.kind === "operator" || code.kind === "cast") &&
      model.functionsOf(code).some(runsUserCode),
  );
  const targets = [...overloads.map(nodeOf), ...indirect.map(entryOf)];
  if (targets.length === 0) return new Set();
  const found = model.graph.dependentsOf(
    targets.map((node) => [node, { reason: "opaque_code" }]),
    { extensionCalls: true, computedTables: true },
  );
  return new Set(found.keys());
}

/** Ignores the support functions of an aggregate. */
const isTrustedImmutable = (each: AnyFunction): boolean =>
  isStored(each) ? each.trust === "pure" : each.volatility === "i";

const supportFunctionsOf = (model: DatabaseModel, each: AnyFunction): readonly AnyFunction[] =>
  isStored(each) && each.isAggregate
    ? model.codeOfFunction(each).flatMap((code) => model.functionsOf(code))
    : [];

const isPure = (model: DatabaseModel, each: AnyFunction): boolean =>
  isTrustedImmutable(each) && supportFunctionsOf(model, each).every(isTrustedImmutable);

const isTableFree = (model: DatabaseModel, each: AnyFunction): boolean =>
  isPure(model, each) ||
  (isStored(each) ? each.trust === "table_free" : tableFreeBuiltins.includes(each.name));

const keyOf = ({ schema, name }: Relation): string => qualifiedName(schema, name).key;

// ---------------------------------------------------------------- reads

function traitsOf(model: DatabaseModel, name: RelationName): RelationTraits {
  const homonyms = model.relationsNamed({ schema: undefined, name: name.name });
  const read = model.readBy(model.relationsNamed(name));
  const code = read.flatMap((each) => model.codeOfRead(each));
  const called = new Set(code.flatMap((each) => model.functionsOf(each)));
  const names = [...new Set(read.map((each) => each.name))];
  return {
    isSystem:
      [...homonyms, ...read].some(({ schema }) => isSystemSchema(schema)) ||
      read.some(({ kind }) => kind === "S") ||
      !names.every(isComparableName),
    isForeign: read.some(({ kind }) => kind === "f"),
    // The cache key omits custom settings, such as a web application's user id.
    hasRowSecurity:
      read.some(({ hasRowSecurity }) => hasRowSecurity) ||
      called.values().some((each) => each.name.includes("current_setting")),
    needsSafeList: read.some(({ kind, isUnlogged }) => kind === "v" || kind === "m" || isUnlogged),
    names,
  };
}

function effectOf(model: DatabaseModel, name: FunctionName, analyzer: Analyzer): FunctionEffect {
  const overloads = model.functionsNamed(name);
  const [only] = overloads;
  if (only === undefined) return "writes";
  if (overloads.length === 1 && isStored(only) && isAnalyzable(only)) {
    const { source, volatility, language, isSecurityDefiner, setClauses } = only;
    const isInlinable = language === "sql" && !isSecurityDefiner && setClauses.length === 0;
    if (volatility === "i" && isInlinable && isPureBody(source, analyzer.analysis(source).cache))
      return "plain";
    return accessesNoTable(source) ? "reads" : "runs";
  }
  const mayWrite = (each: AnyFunction) =>
    (isStored(each) || writingFunctions.includes(each.name)) &&
    [each, ...supportFunctionsOf(model, each)].some(({ volatility }) => volatility === "v");
  if (overloads.some(mayWrite)) return "writes";
  if (overloads.some((each) => isStored(each) && !isTableFree(model, each))) return "runs";
  return overloads.every(isTrustedImmutable) ? "plain" : "reads";
}

const hasReadableSource = ({ language, source }: StoredFunction): boolean =>
  (language === "sql" || language === "plpgsql") && source !== "";

const isAnalyzable = (each: StoredFunction): boolean =>
  each.volatility !== "v" &&
  hasReadableSource(each) &&
  !each.hasComputedDefault &&
  each.trust === undefined;

// ---------------------------------------------------------------- writes

function affectedTablesOf(
  model: DatabaseModel,
  tableFreeFunctions: ReadonlySet<string>,
  hiding: ReadonlySet<CodeNode>,
): CacheFacts["affectedTables"] {
  const { relations, inheritance, cascades } = model.objects;
  /** A write to one of these may change any table. */
  const opaqueTables = new Set<string>();
  const addOpaque = (table: Relation) => opaqueTables.add(keyOf(table)).add(table.name);
  const edges = new Map<string, Set<string>>();
  const addEdge = (from: string, to: string) =>
    edges.set(from, (edges.get(from) ?? new Set()).add(to));
  const connect = (from: Relation, to: string) => {
    addEdge(keyOf(from), to);
    // Unqualified targets, so that a write does not expand to every tenant schema.
    addEdge(from.name, unqualified(to));
  };
  const connectOids = (from: Oid, to: Oid) => {
    const [source, target] = [relations.get(from), relations.get(to)];
    if (source && target) connect(source, keyOf(target));
  };
  for (const [from, to] of [...inheritance, ...cascades]) connectOids(from, to);
  for (const [parent, child] of inheritance) connectOids(child, parent);

  /** By source, since one function may serve all tables. */
  const triggers = new Map<string, Relation[]>();
  for (const table of relations.values()) {
    if (isSystemSchema(table.schema)) continue;
    if (table.kind === "v" || table.kind === "f" || table.name === SPATIAL_REF_SYS)
      addOpaque(table);
    for (const code of model.codeOfRelation(table)) {
      if (code.kind === "rule") addOpaque(table);
      if (code.kind !== "trigger" && code.kind !== "default" && code.kind !== "constraint")
        continue;
      for (const each of model.functionsOf(code)) {
        if (isTableFree(model, each)) continue;
        if (!isStored(each) || !each.isTrigger || !hasReadableSource(each)) addOpaque(table);
        else if (!triggers.get(each.source)?.push(table)) triggers.set(each.source, [table]);
      }
    }
  }
  const known = { opaqueTables: new Set(opaqueTables), tableFreeFunctions };
  for (const [source, tables] of triggers) {
    const written = tablesWrittenBy(source, known);
    for (const table of tables) {
      if (written === undefined || hiding.has(`write:${nameKey(table.name)}`)) addOpaque(table);
      else for (const name of written) connect(table, name);
    }
  }
  if (![...opaqueTables, ...edges.keys()].every(isComparableName)) return () => "unknown";

  return (names) => {
    const [only] = names;
    if (names.length === 1 && only !== undefined && !edges.has(only))
      return opaqueTables.has(only) ? "unknown" : names;
    const found = new Set(names);
    // The loop includes names that are added meanwhile.
    for (const name of found) {
      if (opaqueTables.has(name) || !isComparableName(name)) return "unknown";
      for (const next of edges.get(name) ?? []) found.add(next);
    }
    return [...found];
  };
}
