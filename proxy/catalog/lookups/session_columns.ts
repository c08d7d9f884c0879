/**
 * A session's view of the columns of tables, for native replication. A result is kept for the
 * routing decision, for the transaction or for all sessions, depending on how current it is.
 */

import { emptyMap, writableMap } from "../../../core/base/shared_empty.ts";
import {
  type ColumnsInfo,
  noTable,
  readColumns,
  type TableColumns,
} from "../../../core/sql/rewrite/table_columns.ts";
import { splitVersion } from "../../../core/sql/rewrite/table_version.ts";
import type { RelationName } from "../../../core/sql/syntax/parse_tree.ts";
import { UTF8 } from "../../../core/wire/encodings.ts";
import type { ColumnLookups } from "../../routing/catalog_lookups.ts";
import { ABSENT, ONLY_VERSION } from "./catalog_sql.ts";
import type { CatalogVisibility } from "./catalog_visibility.ts";
import { type CacheSettings, type DatabaseMetadata, newEntry } from "./database_metadata.ts";
import type { TemporaryObjects } from "./temporary_objects.ts";
import type { UsedEntries } from "./used_entries.ts";

/** TTL of negative entries and of those from a standby or an old snapshot. */
const SHORT_TTL_MS = 10_000;

export interface EncodingClient {
  readonly encoding: string;
}

export type LookupSource = {
  /** An old snapshot may miss concurrent DDL, so the result is shared only if none is known. */
  readonly oldSnapshot: boolean;
  /** A standby may lag, so the result gets a short TTL. */
  readonly standby: boolean;
};

type TransactionColumns = {
  readonly columns: Map<string, TableColumns>;
  /** `needed`: some columns are valid only with the settings at lookup time. */
  settings: "unused" | "needed" | "changed";
};

/** Where to store the columns of a result, besides the decision. A TTL of 0 means relcache_expire. */
export type ColumnStores = {
  readonly transaction: TransactionColumns | undefined;
  readonly persistent: DatabaseMetadata | undefined;
  readonly ttlMs: number;
};

type Parts = {
  readonly visibility: CatalogVisibility;
  readonly temporaries: TemporaryObjects;
  readonly usedEntries: UsedEntries;
};

export class SessionColumns implements ColumnLookups {
  readonly #parts: Parts;
  readonly #settings: CacheSettings;
  readonly #client: EncodingClient;
  /** Its generation signals invalidation. */
  readonly #shared: DatabaseMetadata;
  /** Entries that outlive the transaction, either shared or private. */
  readonly #persistent: DatabaseMetadata;
  /** A statement is rewritten after its decision, and needs these shared columns even if they have expired meanwhile. */
  #used: Map<string, TableColumns> = emptyMap;
  /** Holds all results for the current routing decision, even if the cache is small. */
  #decision: Map<string, TableColumns> = emptyMap;
  #transaction: TransactionColumns | undefined;

  constructor(
    parts: Parts,
    settings: CacheSettings,
    client: EncodingClient,
    { shared, persistent }: Readonly<Record<"shared" | "persistent", DatabaseMetadata>>,
  ) {
    this.#parts = parts;
    this.#settings = settings;
    this.#client = client;
    this.#shared = shared;
    this.#persistent = persistent;
  }

  of(name: RelationName): TableColumns | undefined {
    const { visibility, temporaries, usedEntries } = this.#parts;
    const key = this.#keyOf(name);
    const local =
      this.#used.get(key) ?? this.#decision.get(key) ?? this.#transaction?.columns.get(key);
    if (local !== undefined || visibility.ranDdl) return local;
    const temporary = temporaries.has(name.name);
    // A temporary table of this session may hide the other table of this name.
    if (temporary !== false) return temporary ? temporaries.columnsOf(key) : undefined;
    const shared = usedEntries.use(this.#current.columns.get(key));
    if (shared !== undefined) this.#used = writableMap(this.#used).set(key, shared);
    return shared;
  }

  /** Whether a lookup needs to fetch only the table's version. */
  hasVersionOf(name: RelationName): boolean {
    return this.#versioned(this.#keyOf(name)) !== undefined;
  }

  /** Names and defaults depend on the querying session's encoding. */
  #keyOf({ key }: RelationName): string {
    const { encoding } = this.#client;
    return encoding === UTF8 ? key : `${key}\0\0${encoding}`;
  }

  /** The persistent entries, cleared if they predate the last DDL. */
  get #current(): DatabaseMetadata {
    this.#persistent.syncGeneration(this.#shared.generation);
    return this.#persistent;
  }

  #versioned(key: string): ColumnsInfo | undefined {
    const { visibility, usedEntries } = this.#parts;
    const { versions } = this.#current;
    return visibility.ranDdl ? undefined : usedEntries.use(versions.get(key));
  }

  /** Call for each lookup result. `generation` is from before its query. */
  storesFor({ oldSnapshot, standby }: LookupSource, generation: number): ColumnStores {
    const { visibility } = this.#parts;
    const isForTransaction = oldSnapshot || visibility.ranDdl;
    if (isForTransaction) this.#transaction ??= { columns: new Map(), settings: "unused" };
    // Share a result only if it is newer than the last DDL.
    const isOutdated = oldSnapshot
      ? visibility.ranDdl || visibility.mayHaveConcurrentDdl
      : visibility.mayHaveChanged(generation);
    return {
      transaction: isForTransaction ? this.#transaction : undefined,
      persistent: isOutdated ? undefined : this.#current,
      ttlMs: standby || oldSnapshot ? SHORT_TTL_MS : 0,
    };
  }

  record(name: RelationName, code: string, stores: ColumnStores): void {
    const { temporaries } = this.#parts;
    const key = this.#keyOf(name);
    const isTemporary = temporaries.isConfirmed(name.name);
    const isVersion = code.startsWith(ONLY_VERSION);
    const info = isVersion
      ? this.#confirmed(key, code.slice(ONLY_VERSION.length))
      : this.#read(name, code, isTemporary ? undefined : stores.persistent);
    if (info === undefined) return;
    const { table, sessionOnly } = info;
    this.#decision = writableMap(this.#decision).set(key, table);
    stores.transaction?.columns.set(key, table);
    if (stores.transaction && sessionOnly && !isTemporary) stores.transaction.settings = "needed";
    if (isTemporary) temporaries.recordColumns(key, table);
    // With outdated columns the nodes could differ, so those from an old snapshot are shared only by their version.
    if (sessionOnly || stores.transaction !== undefined) return;
    const ttlMs = table === noTable || isVersion ? SHORT_TTL_MS : stores.ttlMs;
    stores.persistent?.columns.set(key, newEntry(table, ttlMs, this.#settings));
  }

  /** An unknown version makes the next lookup fetch the columns. */
  #confirmed(key: string, version: string): ColumnsInfo | undefined {
    const cached = version === "" ? undefined : this.#versioned(`${key}\0${version}`);
    if (cached !== undefined) return cached;
    this.#persistent.versions.delete(key);
    this.#persistent.columns.delete(key);
    return undefined;
  }

  #read(name: RelationName, code: string, store: DatabaseMetadata | undefined): ColumnsInfo {
    const [version, columns] = splitVersion(code);
    const info = readColumns(name, columns === "" || columns === ABSENT ? null : columns);
    if (version === "" || store === undefined) return info;
    const [key, entry] = [this.#keyOf(name), newEntry(info, SHORT_TTL_MS, this.#settings)];
    store.versions.set(`${key}\0${version}`, entry);
    store.versions.set(key, entry);
    return info;
  }

  /** Called when a routing decision starts, or restarts after a lookup. */
  beginDecision(): void {
    this.#used = emptyMap;
  }

  endDecision(): void {
    this.#decision = emptyMap;
    if (this.#transaction?.settings === "changed") this.#transaction = undefined;
  }

  /** Whether a lookup result was valid only in the current transaction. */
  get hasTransactionEntries(): boolean {
    return this.#transaction !== undefined;
  }

  get dependsOnSettings(): boolean {
    return this.#transaction?.settings === "needed";
  }

  /**
   * A statement may change search_path. It may still need the cached columns, so `endDecision`
   * clears them.
   */
  invalidateSettings(): void {
    if (this.#transaction !== undefined) this.#transaction.settings = "changed";
  }

  /** Any DDL, even on a temporary table, can change what a name refers to. */
  onDdl(): void {
    this.#transaction?.columns.clear();
  }

  dropTransactionEntries(): void {
    this.#transaction = undefined;
  }
}
