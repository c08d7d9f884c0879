/**
 * Tracks the validity of cached results. Each dependency (a table name, a database, or
 * all databases) has the version of its last change. A read records the current version when sent,
 * and is cached only if no dependency has changed since.
 *
 * While a commit is pending, its changes may or may not be visible, so dependent results are
 * neither used nor cached. Thus no client sees old rows after new ones, and stale results are gone
 * before the writer gets its response.
 */

import { type Changes, inAnySchema, includesDdl } from "../../core/sql/analysis/cache_analysis.ts";
import { unqualified } from "../../core/sql/syntax/parse_tree.ts";
import { ChangingSet, type Member } from "../util/changing_set.ts";
import {
  type CachedCatalog,
  CachedDatabase,
  type ReadSet,
  VersionedDependency,
} from "./cached_database.ts";
import type { ResultStore } from "./result_store.ts";

/** Exceeding this resets the database's cache, since clients can invent table names. */
export const TABLES_MAX = 100_000;

/** Why results were removed, for the counters. */
export type InvalidationCause = "write" | "definition" | "command" | "failover";

/** A running read whose result may be cached. */
export type ReadMark = {
  readonly reads: ReadSet;
  readonly sentAt: number;
  /** The latest version among its dependencies. */
  readonly changedAt: number;
};

/** Must be ended or canceled once the outcome is known. */
export type PendingCommit = Member & {
  readonly database: CachedDatabase;
  targets: readonly VersionedDependency[];
  readonly changes: Changes;
  /** The catalog used to compute `targets`. */
  readonly catalog: CachedCatalog | undefined;
};

export class TableVersions {
  readonly #store: ResultStore;
  readonly #databases = new Map<string, CachedDatabase>();
  readonly #everything = new VersionedDependency("");
  readonly #pendingCommits = new ChangingSet<PendingCommit>();
  #now = 1;
  /** The number of removed results, by cause. */
  readonly invalidated: { readonly [C in InvalidationCause]: number } & Record<
    InvalidationCause,
    number
  > = { write: 0, definition: 0, command: 0, failover: 0 };

  constructor(store: ResultStore) {
    this.#store = store;
  }

  /** One entry for each database with clients, so PostgreSQL limits their number. */
  database(name: string): CachedDatabase {
    let database = this.#databases.get(name);
    if (database === undefined) {
      database = new CachedDatabase(name);
      this.#databases.set(name, database);
    }
    return database;
  }

  /** The latest version overall. */
  get now(): number {
    return this.#now;
  }

  /** The result is valid as long as `database.catalog` stays the same. */
  reads(database: CachedDatabase, keys: Iterable<string>): ReadSet {
    this.#resetIfFull(database);
    const names = new Set(Array.from(keys, unqualified));
    const tables = [...names].map((name) => database.table(name));
    return { database, tables, dependencies: [...this.commonOf(database), ...tables] };
  }

  /** Call before sending a read. Undefined if a dependency has a pending commit. */
  begin(reads: ReadSet): ReadMark | undefined {
    let changedAt = 0;
    for (const { writers, version } of reads.dependencies) {
      if (writers > 0) return undefined;
      if (version > changedAt) changedAt = version;
    }
    return { reads, sentAt: this.#now, changedAt };
  }

  /** Whether no dependency of the read has changed since. */
  isValid({ reads, sentAt }: ReadMark): boolean {
    if (sentAt === this.#now) return true;
    return reads.dependencies.every(({ version, writers }) => writers === 0 && version <= sentAt);
  }

  clearCacheability(): void {
    for (const { catalog } of this.#databases.values()) catalog?.clearCacheability();
  }

  /** Call this before a message is sent that may commit these changes. */
  beginCommit(database: CachedDatabase, changes: Changes): PendingCommit {
    this.#resetIfFull(database);
    const targets = this.targetsOf(database, changes);
    this.#addWriter(targets);
    const { catalog } = database;
    const commit: PendingCommit = { database, targets, changes, catalog, indexInSet: -1 };
    this.#pendingCommits.add(commit);
    return commit;
  }

  #addWriter(targets: readonly VersionedDependency[]): void {
    for (const target of targets) {
      target.writers++;
      this.#change(target, "write");
    }
  }

  /** Call this when the catalogs were read again. A new trigger, for example, adds tables to running writes. */
  extendCommits(database: CachedDatabase): void {
    for (const commit of this.#pendingCommits) {
      if (commit.database !== database) continue;
      const existing = new Set(commit.targets);
      const more = this.targetsOf(database, inAnySchema(commit.changes)).filter(
        (each) => !existing.has(each),
      );
      this.#addWriter(more);
      commit.targets = [...commit.targets, ...more];
    }
  }

  /** The changes were committed, or may have been. */
  endCommit(database: CachedDatabase, commit: PendingCommit): void {
    this.cancelCommit(commit);
    const { changes, targets, catalog } = commit;
    if (includesDdl(changes)) this.invalidate(database, changes, "definition");
    else if (catalog !== database.catalog) this.invalidate(database, inAnySchema(changes), "write");
    else this.#changeAll(targets, "write");
  }

  /** The changes were not committed. */
  cancelCommit(commit: PendingCommit): void {
    this.#pendingCommits.delete(commit);
    for (const target of commit.targets) target.writers--;
  }

  /** A client of another pgpool has changed this. */
  onRemoteChange(dependency: VersionedDependency): void {
    const isEverything = dependency === this.#everything;
    if (isEverything) for (const each of this.#databases.values()) invalidateCatalog(each);
    else if (dependency instanceof CachedDatabase) invalidateCatalog(dependency);
    this.#change(dependency, "write");
  }

  /** The dependencies of all results of a database. */
  commonOf(database: CachedDatabase): readonly VersionedDependency[] {
    return [this.#everything, database];
  }

  invalidate(database: CachedDatabase, changes: Changes, cause: InvalidationCause): void {
    this.#resetIfFull(database);
    if (changes.kind === "all") {
      for (const each of this.#databases.values()) invalidateCatalog(each);
    } else if (changes.kind === "database" && changes.isDdl) invalidateCatalog(database);
    this.#changeAll(this.targetsOf(database, changes), cause);
  }

  #changeAll(targets: readonly VersionedDependency[], cause: InvalidationCause): void {
    for (const target of targets) this.#change(target, cause);
  }

  #change(target: VersionedDependency, cause: InvalidationCause): void {
    target.version = ++this.#now;
    this.invalidated[cause] += this.#removeAllOf(target);
  }

  /** Results are indexed only by table, since database-wide invalidation is rare. */
  #removeAllOf(target: VersionedDependency): number {
    if (target instanceof CachedDatabase) return this.#store.removeSpaces(target.spaces.values());
    if (target !== this.#everything) return this.#store.removeAllOf(target);
    let count = 0;
    for (const { spaces } of this.#databases.values()) {
      count += this.#store.removeSpaces(spaces.values());
    }
    return count;
  }

  /** All dependencies that these changes affect. */
  targetsOf(database: CachedDatabase, changes: Changes): readonly VersionedDependency[] {
    switch (changes.kind) {
      case "nothing":
        return [];
      case "all":
        return [this.#everything];
      case "database":
        return [database];
      case "tables": {
        // Without the catalog, any table may be affected.
        if (database.catalog === undefined) return [database];
        // Writes that never commit must not grow the map either.
        if (database.tables.size > TABLES_MAX) return [database];
        const keys = database.catalog.facts.affectedTables(changes.names);
        if (keys === "unknown") return [database];
        const targets = keys.map((key) => database.table(unqualified(key)));
        return keys.length === 1 ? targets : [...new Set(targets)];
      }
    }
  }

  #resetIfFull(database: CachedDatabase): void {
    if (database.tables.size <= TABLES_MAX) return;
    this.#change(database, "command");
    invalidateCatalog(database);
    for (const [name, table] of database.tables)
      if (table.writers === 0) database.tables.delete(name);
  }
}

function invalidateCatalog(database: CachedDatabase): void {
  database.generation++;
  database.catalog = undefined;
  database.source?.suspect();
}
