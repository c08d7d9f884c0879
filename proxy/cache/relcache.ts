/**
 * The relation cache: catalog metadata about tables and functions.
 *
 * Entries are shared by all users of a database, since lookups ignore search_path and privileges.
 * An unqualified name matches any schema, which can only route more to the primary. Only temporary
 * tables, and what a transaction sees after its own DDL or with an older snapshot, are per session.
 * Columns may depend on search_path; the server must then confirm their version.
 */

import type { Clock } from "../../core/base/ports.ts";
import { UTF8 } from "../../core/wire/encodings.ts";
import { DatabaseFacts } from "./database_facts.ts";
import { type Client, SessionCatalog } from "./session_catalog.ts";

/** The relation cache of one engine. */
export class RelationCache {
  readonly #databases = new Map<string, DatabaseFacts>();
  readonly sizeMax: number;
  readonly expireMs: number;
  readonly clock: Clock;
  readonly #shared: boolean;
  readonly #onRedefined: ((database: string | undefined) => void) | undefined;

  /**
   * `sizeMax` is relcache_size, for tables and functions each. `expireMs`: 0 for never. `shared` is
   * enable_shared_relcache; when off, each session has private entries, like a Pgpool-II child.
   * Invalidation always applies to all sessions.
   */
  constructor(options: {
    readonly sizeMax: number;
    readonly expireMs: number;
    readonly clock: Clock;
    readonly shared?: boolean;
    /** Called after DDL in a database; undefined means all databases. */
    readonly onRedefined?: (database: string | undefined) => void;
  }) {
    this.sizeMax = options.sizeMax;
    this.expireMs = options.expireMs;
    this.clock = options.clock;
    this.#shared = options.shared ?? true;
    this.#onRedefined = options.onRedefined;
  }

  /** Creates a session's view of the cache. */
  session(database: string, client: Client = { encoding: UTF8 }): SessionCatalog {
    const facts = this.#facts(database);
    const lasting = this.#shared ? facts : new DatabaseFacts(database, this.sizeMax);
    return new SessionCatalog(this, facts, lasting, client);
  }

  /** A session of this engine ran DDL; undefined means all databases. */
  noteRedefined(database: string | undefined): void {
    this.invalidate(database);
    this.#onRedefined?.(database);
  }

  /** Undefined means all databases. */
  invalidate(database: string | undefined): void {
    if (database !== undefined) this.#databases.get(database)?.invalidate();
    else for (const facts of this.#databases.values()) facts.invalidate();
  }

  /** One entry for each database with clients, so PostgreSQL limits their number. */
  #facts(database: string): DatabaseFacts {
    let facts = this.#databases.get(database);
    if (facts === undefined) {
      facts = new DatabaseFacts(database, this.sizeMax);
      this.#databases.set(database, facts);
    }
    return facts;
  }
}
