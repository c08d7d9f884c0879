/** Per-database query cache state: catalog metadata and table versions. */

import type { StatementAnalysis } from "../../core/sql/analysis/analyze.ts";
import type { CacheHint } from "../../core/sql/analysis/cache_analysis.ts";
import { type CacheFacts, cacheFactsOf } from "../catalog/cache_facts.ts";
import type { DatabaseModel } from "../catalog/database_model.ts";
import type { ModelSource } from "../catalog/model_source.ts";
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

/** The facts of a model, and the decisions that rest on them. */
export class CachedCatalog {
  readonly model: DatabaseModel;
  readonly source: ModelSource;
  readonly facts: CacheFacts;
  cacheability = newCacheability();

  constructor(model: DatabaseModel, source: ModelSource) {
    this.model = model;
    this.source = source;
    this.facts = cacheFactsOf(model);
  }

  clearCacheability(): void {
    this.cacheability = newCacheability();
  }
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
  /** Cleared after DDL. */
  catalog: CachedCatalog | undefined;
  /** Incremented when `catalog` is cleared. */
  generation = 0;
  /** The source of the last catalog. */
  source: ModelSource | undefined;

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
