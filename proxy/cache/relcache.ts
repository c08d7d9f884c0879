/**
 * The relation cache: facts from the catalogs about tables and functions.
 *
 * They do not depend on the session, since no query uses the search path or privileges. A name without a
 * schema means any relation or function of that name, which can only send more statements to the primary.
 * So the facts are the same for all users, search paths and roles of a database. Two things belong to a
 * session: its temporary tables, and what it sees in a transaction that has changed definitions or has a
 * snapshot from before such a change. Only the columns of a table may depend on the search path. A server must then
 * confirm their version.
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
   * `sizeMax` is relcache_size, the number of tables and also of functions. `expireMs`: 0 for never.
   * `shared` is enable_shared_relcache: when it is off each session has facts of its own, like a child
   * process of Pgpool-II. Invalid facts are always removed for all.
   */
  constructor(options: {
    readonly sizeMax: number;
    readonly expireMs: number;
    readonly clock: Clock;
    readonly shared?: boolean;
    /** Is told when a session has changed definitions in a database; undefined stands for all databases. */
    readonly onRedefined?: (database: string | undefined) => void;
  }) {
    this.sizeMax = options.sizeMax;
    this.expireMs = options.expireMs;
    this.clock = options.clock;
    this.#shared = options.shared ?? true;
    this.#onRedefined = options.onRedefined;
  }

  /** The facts for a session in this database. */
  session(database: string, client: Client = { encoding: UTF8 }): SessionCatalog {
    const facts = this.#facts(database);
    const lasting = this.#shared ? facts : new DatabaseFacts(database, this.sizeMax);
    return new SessionCatalog(this, facts, lasting, client);
  }

  /** A session of this engine has changed definitions in a database, or in all. */
  noteRedefined(database: string | undefined): void {
    this.invalidate(database);
    this.#onRedefined?.(database);
  }

  /** Removes the facts about a database, or about all. */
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
