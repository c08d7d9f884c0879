/**
 * The relation cache: the model of each database, and the columns of its tables.
 *
 * Models are shared by all users of a database, since they ignore search_path and privileges. An
 * unqualified name matches any schema, which can only route more to the primary. Only temporary
 * tables, and what a transaction sees after its own DDL or with an older snapshot, are per session.
 * Columns may depend on search_path; the server must then confirm their version.
 */

import type { Clock, Log } from "../../../core/base/ports.ts";
import type { NodeId } from "../../../core/base/state.ts";
import { DatabaseCatalog } from "../database_catalog.ts";
import { DatabaseMetadata } from "./database_metadata.ts";
import { type Client, type Database, SessionCatalog } from "./session_catalog.ts";

/** A statement may fail on every call, which must not keep the caches empty. */
const SUSPECTED_DDL_INTERVAL_MS = 10_000;

/** Bounds the entries of dropped databases. */
const RECENT_DATABASES_MAX = 500;

/** The relation cache of one engine. */
export class RelationCache {
  readonly #databases = new Map<string, WeakRef<Database>>();
  /** In order of last use. Other entries last only while a session refers to them. */
  readonly #recent = new Set<Database>();
  readonly sizeMax: number;
  readonly expireMs: number;
  readonly clock: Clock;
  readonly steadyClock: Clock;
  readonly #primary: () => NodeId | undefined;
  readonly #shared: boolean;
  readonly #log: Pick<Log, "write"> | undefined;
  readonly #onDdl: ((database: string | undefined) => void) | undefined;
  readonly #onExternalDdl: ((database: string) => void) | undefined;

  /**
   * `sizeMax` is relcache_size. `expireMs`: 0 for never. `shared` is
   * enable_shared_relcache; when off, each session has private columns, like a Pgpool-II child.
   * Invalidation always applies to all sessions.
   */
  constructor(options: {
    readonly sizeMax: number;
    readonly expireMs: number;
    readonly clock: Clock;
    readonly steadyClock?: Clock;
    readonly primary?: () => NodeId | undefined;
    readonly shared?: boolean;
    readonly log?: Pick<Log, "write">;
    /** Called after DDL in a database; undefined means all databases. */
    readonly onDdl?: (database: string | undefined) => void;
    /** Also called if the DDL bypassed pgpool. */
    readonly onExternalDdl?: (database: string) => void;
  }) {
    this.sizeMax = options.sizeMax;
    this.expireMs = options.expireMs;
    this.clock = options.clock;
    this.steadyClock = options.steadyClock ?? options.clock;
    this.#primary = options.primary ?? (() => undefined);
    this.#shared = options.shared ?? true;
    this.#log = options.log;
    this.#onDdl = options.onDdl;
    this.#onExternalDdl = options.onExternalDdl;
  }

  /** Creates a session's view of the cache. */
  session(database: string, client: Client): SessionCatalog {
    const shared = this.#database(database);
    const persistent = this.#shared
      ? shared.metadata
      : new DatabaseMetadata(database, this.sizeMax);
    return new SessionCatalog(this, shared, persistent, client);
  }

  catalogOf(database: string): DatabaseCatalog {
    return this.#database(database).catalog;
  }

  /** A session of this engine ran DDL; undefined means all databases. */
  recordDdl(database: string | undefined): void {
    this.invalidate(database);
    this.#onDdl?.(database);
  }

  /** Invalidates all catalog caches after DDL that bypassed pgpool. */
  recordExternalDdl(database: string): void {
    this.recordDdl(database);
    this.#onExternalDdl?.(database);
  }

  /** Like `recordExternalDdl`, but rate-limited, for an error that may have another cause. */
  suspectExternalDdl(database: string): void {
    const { metadata } = this.#database(database);
    const now = this.clock();
    if (now - metadata.ddlSuspectedAt < SUSPECTED_DDL_INTERVAL_MS) return;
    metadata.ddlSuspectedAt = now;
    this.recordExternalDdl(database);
  }

  /** Undefined means all databases. */
  invalidate(database: string | undefined): void {
    if (database !== undefined) this.#databases.get(database)?.deref()?.catalog.invalidate();
    else for (const each of this.#databases.values()) each.deref()?.catalog.invalidate();
  }

  #database(name: string): Database {
    let database = this.#databases.get(name)?.deref();
    if (database === undefined) {
      for (const [key, each] of this.#databases) if (!each.deref()) this.#databases.delete(key);
      database = this.#newDatabase(name);
      this.#databases.set(name, new WeakRef(database));
    }
    this.#recent.delete(database);
    const [oldest] = this.#recent.add(database);
    if (oldest && this.#recent.size > RECENT_DATABASES_MAX) this.#recent.delete(oldest);
    return database;
  }

  /** The catalog refers to the result, which therefore lasts while either is in use. */
  #newDatabase(name: string): Database {
    const database: Database = {
      metadata: new DatabaseMetadata(name, this.sizeMax),
      catalog: new DatabaseCatalog({
        database: name,
        log: this.#log,
        clock: this.steadyClock,
        primary: this.#primary,
        onInvalidated: () => database.metadata.syncGeneration(database.catalog.generation),
        onExternalDdl: () => this.recordExternalDdl(name),
      }),
    };
    return database;
  }
}
