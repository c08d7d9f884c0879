/** Per-database query cache state: catalog metadata and table versions. */

import type { CacheFacts, CacheHint } from "../../core/sql/analysis/cache_facts.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { TwoGenerations } from "../util/two_generations.ts";
import type { DatabaseAnswer, FunctionNature, RelationNature } from "./cache_questions.ts";
import { Dependency, type ResultSpace } from "./result_store.ts";

/** The tables on which a statement's result depends, or "never" if it cannot be cached. */
export type Verdict = Reads | "never";

/** Keyed by analysis, which is shared per normalized query. */
type Verdicts = {
  readonly [H in CacheHint]: WeakMap<StatementFacts, Verdict>;
};

const newVerdicts = (): Verdicts => ({
  none: new WeakMap(),
  force: new WeakMap(),
  no: new WeakMap(),
});

/** Catalog metadata cached since the last DDL. */
export class DatabaseCatalog {
  /** User-defined operators, casts or overloads of built-in functions may do anything. */
  readonly isOdd: boolean;
  /** On the query cache's clock. */
  renewAt = Number.POSITIVE_INFINITY;
  /** Detects whether a refresh changed anything. */
  readonly #answer: string;
  /** Functions that run DDL, and tables with such a trigger. */
  readonly ddlNames: ReadonlySet<string>;
  readonly #wild: ReadonlySet<string>;
  readonly #rowFunctions: ReadonlySet<string>;
  readonly #edges: ReadonlyMap<string, readonly string[]>;
  readonly relations: TwoGenerations<RelationNature>;
  readonly functions: TwoGenerations<FunctionNature>;
  #verdicts = newVerdicts();
  /** The tables that statements read, whether their results can be cached or not. */
  readonly dependencies = new WeakMap<StatementFacts, Reads | "anything">();

  constructor(answer: DatabaseAnswer, sizeMax: number) {
    this.#answer = sortedText(answer);
    this.isOdd = answer.odd;
    this.#rowFunctions = new Set(answer.rowFunctions);
    this.ddlNames = new Set(answer.ddlNames);
    this.#wild = new Set(answer.wild);
    this.#edges = edgesOf(answer);
    this.relations = new TwoGenerations({ countMax: sizeMax });
    this.functions = new TwoGenerations({ countMax: sizeMax });
  }

  says(answer: DatabaseAnswer): boolean {
    return this.#answer === sortedText(answer);
  }

  /** Whether a name such as `t.f` in the statement may be a call of a user's function. */
  mayCallByField({ fieldNames }: CacheFacts): boolean {
    return fieldNames.some((name) => this.#rowFunctions.has(name));
  }

  /** Decisions for statements whose metadata is fully cached. */
  get verdicts(): Verdicts {
    return this.#verdicts;
  }

  forgetVerdicts(): void {
    this.#verdicts = newVerdicts();
  }

  /**
   * Tables that a write to these may change: partitions, parents and targets of referential
   * actions. "unknown" if user code runs or rows are stored elsewhere.
   */
  writtenWith(names: readonly string[]): readonly string[] | "unknown" {
    const [only] = names;
    if (names.length === 1 && only !== undefined && !this.#edges.has(only)) {
      return this.#wild.has(only) ? "unknown" : names;
    }
    const found = new Set(names);
    // The loop includes names that are added meanwhile.
    for (const name of found) {
      if (this.#wild.has(name)) return "unknown";
      for (const next of this.#edges.get(name) ?? []) found.add(next);
    }
    return [...found];
  }
}

/** Sorted, since the server's row order varies. */
const sortedText = ({ odd, wild, kin, follows, rowFunctions, ddlNames }: DatabaseAnswer): string =>
  JSON.stringify([
    odd,
    wild.toSorted(),
    kin.toSorted(),
    follows.toSorted(),
    rowFunctions.toSorted(),
    ddlNames?.toSorted(),
  ]);

function edgesOf({ kin, follows }: DatabaseAnswer): ReadonlyMap<string, readonly string[]> {
  const edges = new Map<string, string[]>();
  const add = (from: string, to: string) => {
    const known = edges.get(from);
    if (known === undefined) edges.set(from, [to]);
    else known.push(to);
  };
  for (const [parent, child] of kin) {
    add(parent, child);
    add(child, parent);
  }
  for (const [from, to] of follows) add(from, to);
  return edges;
}

/** A table or database on which results depend, with the version of its last change. */
export class Versioned extends Dependency {
  /** Its unique name. */
  readonly path: string;
  /** Its last known stamp in memcached (shared_results.ts). */
  seen: string | undefined;
  version = 0;
  /** The number of writers that are committing a change of it. */
  writers = 0;

  constructor(path: string) {
    super();
    this.path = path;
  }
}

export class CachedDatabase extends Versioned {
  readonly name: string;
  readonly tables = new Map<string, Versioned>();
  readonly spaces = new Map<string, ResultSpace>();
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

  table(name: string): Versioned {
    let table = this.tables.get(name);
    if (table === undefined) {
      table = new Versioned(`t\0${this.name}\0${name}`);
      this.tables.set(name, table);
    }
    return table;
  }
}

/** The dependencies of a read, shared per normalized query. */
export type Reads = {
  readonly database: CachedDatabase;
  readonly tables: readonly Versioned[];
  /** These tables, and what all results of the database depend on. */
  readonly dependencies: readonly Versioned[];
};
