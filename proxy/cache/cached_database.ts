/** Per-database query cache state: catalog metadata and table versions. */

import type { FunctionName, StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CacheAnalysis, CacheHint } from "../../core/sql/analysis/cache_analysis.ts";
import { isTableFreeCall } from "../../core/sql/analysis/trigger_code.ts";
import { unqualified } from "../../core/sql/syntax/parse_tree.ts";
import { GenerationalCache } from "../util/generational_cache.ts";
import type { DatabaseInfo, FunctionEffect, RelationTraits } from "./cache_lookups.ts";
import { Dependency, type ResultSpace } from "./result_store.ts";

/** The tables on which a statement's result depends, or "never" if it cannot be cached. */
export type Cacheability = ReadSet | "never";

/** Keyed by analysis, which is shared per normalized query. */
type CacheabilityByHint = {
  readonly [H in CacheHint]: WeakMap<StatementAnalysis, Cacheability>;
};

const newCacheability = (): CacheabilityByHint => ({
  none: new WeakMap(),
  force: new WeakMap(),
  no: new WeakMap(),
});

/** Catalog metadata cached since the last DDL. */
export class DatabaseCatalog {
  /** User-defined operators, casts or overloads of built-in functions may do anything. */
  readonly overridesBuiltins: boolean;
  /** On the query cache's clock. */
  refreshAt = Number.POSITIVE_INFINITY;
  /** Detects whether a refresh changed anything. */
  readonly #fingerprint: string;
  /** Functions that run DDL, and tables with such a trigger. */
  readonly ddlNames: ReadonlySet<string>;
  readonly #opaqueTables: ReadonlySet<string>;
  readonly #rowFunctions: ReadonlySet<string>;
  readonly #tableFreeFunctions: ReadonlySet<string>;
  readonly #edges: ReadonlyMap<string, ReadonlySet<string>>;
  readonly relations: GenerationalCache<RelationTraits>;
  readonly functions: GenerationalCache<FunctionEffect>;
  #cacheability = newCacheability();
  /** The tables that statements read, whether their results can be cached or not. */
  readonly dependencies = new WeakMap<StatementAnalysis, ReadSet | "anything">();

  constructor(info: DatabaseInfo, sizeMax: number) {
    this.#fingerprint = fingerprintOf(info);
    this.overridesBuiltins = info.overridesBuiltins;
    this.#rowFunctions = new Set(info.rowFunctions);
    this.#tableFreeFunctions = new Set(info.tableFreeFunctions);
    this.ddlNames = new Set(info.ddlNames);
    this.#opaqueTables = new Set([...info.opaqueTables, ...info.opaqueTables.map(unqualified)]);
    this.#edges = edgesOf(info);
    this.relations = new GenerationalCache({ countMax: sizeMax });
    this.functions = new GenerationalCache({ countMax: sizeMax });
  }

  matches(info: DatabaseInfo): boolean {
    return this.#fingerprint === fingerprintOf(info);
  }

  /** Whether a name such as `t.f` in the statement may be a call of a user's function. */
  mayCallByField({ fieldNames }: CacheAnalysis): boolean {
    return fieldNames.some((name) => this.#rowFunctions.has(name));
  }

  /** Whether the function is known to access no table and change no setting. */
  isTableFree(called: FunctionName): boolean {
    return isTableFreeCall(called, this.#tableFreeFunctions);
  }

  /** Decisions for statements whose metadata is fully cached. */
  get cacheability(): CacheabilityByHint {
    return this.#cacheability;
  }

  clearCacheability(): void {
    this.#cacheability = newCacheability();
  }

  /**
   * Tables that a write to these may change: partitions, parents and targets of referential
   * actions. "unknown" if user code runs or rows are stored elsewhere.
   */
  affectedTables(names: readonly string[]): readonly string[] | "unknown" {
    const [only] = names;
    if (names.length === 1 && only !== undefined && !this.#edges.has(only)) {
      return this.#opaqueTables.has(only) ? "unknown" : names;
    }
    const found = new Set(names);
    // The loop includes names that are added meanwhile.
    for (const name of found) {
      if (this.#opaqueTables.has(name)) return "unknown";
      for (const next of this.#edges.get(name) ?? []) found.add(next);
    }
    return [...found];
  }
}

/** Sorted, since the server's row order varies. */
const fingerprintOf = ({
  overridesBuiltins,
  opaqueTables,
  inheritance,
  cascades,
  rowFunctions,
  ddlNames,
  tableFreeFunctions,
}: DatabaseInfo): string =>
  JSON.stringify([
    overridesBuiltins,
    opaqueTables.toSorted(),
    inheritance.toSorted(),
    cascades.toSorted(),
    rowFunctions.toSorted(),
    ddlNames?.toSorted(),
    tableFreeFunctions?.toSorted(),
  ]);

function edgesOf({
  inheritance,
  cascades,
}: DatabaseInfo): ReadonlyMap<string, ReadonlySet<string>> {
  const edges = new Map<string, Set<string>>();
  const addEdge = (from: string, to: string) => {
    const targets = edges.get(from);
    if (targets === undefined) edges.set(from, new Set([to]));
    else targets.add(to);
  };
  const add = (from: string, to: string) => {
    addEdge(from, to);
    // Unqualified targets, so that a write does not expand to every tenant schema.
    addEdge(unqualified(from), unqualified(to));
  };
  for (const [parent, child] of inheritance) {
    add(parent, child);
    add(child, parent);
  }
  for (const [from, to] of cascades) add(from, to);
  return edges;
}

/** A table or database on which results depend, with the version of its last change. */
export class VersionedDependency extends Dependency {
  /** Its unique name. */
  readonly path: string;
  /** Its last known stamp in memcached (shared_results.ts). */
  lastStamp: string | undefined;
  version = 0;
  /** The number of writers that are committing a change of it. */
  writers = 0;

  constructor(path: string) {
    super();
    this.path = path;
  }
}

export class CachedDatabase extends VersionedDependency {
  readonly name: string;
  readonly tables = new Map<string, VersionedDependency>();
  readonly spaces = new Map<string, ResultSpace>();
  /** The version of the last commit to any of its tables. */
  lastCommit = 0;
  /** Cleared after DDL. */
  catalog: DatabaseCatalog | undefined;
  /** Incremented on DDL. Lookup results from earlier generations are ignored. */
  generation = 0;
  /** Functions called and tables written while `catalog` was missing. A running catalog query may predate their DDL. */
  readonly uncheckedNames = new Set<string>();
  /** The catalog is not reloaded before this time. */
  reloadAt = Number.NEGATIVE_INFINITY;

  constructor(name: string) {
    super(`d\0${name}`);
    this.name = name;
  }

  table(name: string): VersionedDependency {
    let table = this.tables.get(name);
    if (table === undefined) {
      table = new VersionedDependency(`t\0${this.name}\0${name}`);
      this.tables.set(name, table);
    }
    return table;
  }
}

/** The dependencies of a read, shared per normalized query. */
export type ReadSet = {
  readonly database: CachedDatabase;
  readonly tables: readonly VersionedDependency[];
  /** These tables, and what all results of the database depend on. */
  readonly dependencies: readonly VersionedDependency[];
};
