/** The facts about one database for the query cache: its catalogs, and the versions of its tables. */

import type { CacheFacts, CacheHint } from "../../core/sql/analysis/cache_facts.ts";
import type { StatementFacts } from "../../core/sql/analysis/facts.ts";
import { TwoGenerations } from "../util/two_generations.ts";
import type { DatabaseAnswer, FunctionNature, RelationNature } from "./cache_questions.ts";
import { Dependency, type ResultSpace } from "./result_store.ts";

/** The tables on which a statement's result depends, or "never" if it cannot be cached. */
export type Verdict = Reads | "never";

/** By the facts of a statement, which are the same for all of its shape. */
type Verdicts = {
  readonly [H in CacheHint]: WeakMap<StatementFacts, Verdict>;
};

const newVerdicts = (): Verdicts => ({
  none: new WeakMap(),
  force: new WeakMap(),
  no: new WeakMap(),
});

/** The known facts about the catalogs of a database since the last change of definitions. */
export class DatabaseCatalog {
  /** Whether users have replaced operators, casts or functions of PostgreSQL, which could do anything. */
  readonly isOdd: boolean;
  /** Then the catalogs are to be asked anew, by the clock of the query cache. */
  renewAt = Number.POSITIVE_INFINITY;
  /** It tells whether a later answer says the same. */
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

  /** The results for statements of which all facts are known. */
  get verdicts(): Verdicts {
    return this.#verdicts;
  }

  forgetVerdicts(): void {
    this.#verdicts = newVerdicts();
  }

  /**
   * All tables whose rows may change with a write to these: partitions and parents, and tables with foreign
   * keys that act. "unknown" when users' code runs, or rows are stored elsewhere.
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

/** A server may return the same facts in another order. */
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
  /** The facts about its catalogs. They are removed after each change of definitions. */
  catalog: DatabaseCatalog | undefined;
  /** The number of changes of definitions. Answers from before the last one are ignored. */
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

/** The dependencies of a read, which are the same for all statements of one shape. */
export type Reads = {
  readonly database: CachedDatabase;
  readonly tables: readonly Versioned[];
  /** These tables, and what all results of the database depend on. */
  readonly dependencies: readonly Versioned[];
};
