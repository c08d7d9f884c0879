/**
 * Tables that any session has written recently, and that may still be old on standbys, for
 * disable_load_balance_on_write = dml_adaptive_global.
 *
 * Tables are identified by database and name without the schema. Pgpool-II finds their OIDs by a query for
 * each statement. A name costs nothing and needs no search path, and a wrong match only sends a read to the
 * primary.
 */

import type { Clock } from "../../core/base/ports.ts";
import type { RecentlyWritten } from "./recently_written.ts";

/** Property names are parameter names. */
export type TrackingParams = {
  readonly track_table_mutation_ttl_factor: number;
  /** Milliseconds; 0 is no limit. */
  readonly track_table_mutation_max_staleness: number;
  /** Milliseconds; 0 is none. */
  readonly track_table_mutation_cold_start_duration: number;
};

type WriteTimes = { readonly first: number; last: number };

/**
 * The least time for which a write counts as recent, in milliseconds. It is also used before a delay was
 * measured.
 */
const TTL_MIN_MS = 100;
const TTL_MAX_MS = 3_600_000;

export class RecentWrites {
  readonly #clock: Clock;
  readonly #sizeMax: number;
  #params: TrackingParams;
  #ttlMs = TTL_MIN_MS;
  #delayMs = 0;
  /** When this pgpool was started. For some time after that earlier writes are unknown. */
  #coldSince: number;
  /** In the order of last writes. */
  readonly #tables = new Map<string, WriteTimes>();
  /** The last write among removed entries. Any unknown table may be one of them. */
  #lastEvictedWrite = Number.NEGATIVE_INFINITY;

  constructor(options: {
    readonly clock: Clock;
    readonly sizeMax: number;
    readonly params: TrackingParams;
  }) {
    this.#clock = options.clock;
    this.#sizeMax = options.sizeMax;
    this.#params = options.params;
    this.#coldSince = options.clock();
  }

  /** Called on reload. */
  configure(params: TrackingParams): void {
    this.#params = params;
    this.#setTtl();
  }

  /** This pgpool has become the leader, and clients of others may have written until now. */
  startCold(): void {
    this.#coldSince = this.#clock();
  }

  /** The largest measured delay of a live standby; 0 when it is unknown. */
  recordDelay(delayMs: number): void {
    if (delayMs <= 0 || delayMs === this.#delayMs) return;
    this.#delayMs = delayMs;
    this.#setTtl();
  }

  #setTtl(): void {
    const wanted = this.#delayMs * this.#params.track_table_mutation_ttl_factor;
    this.#ttlMs = Math.min(TTL_MAX_MS, Math.max(TTL_MIN_MS, wanted));
  }

  /** Milliseconds for which a write counts. */
  get ttlMs(): number {
    return this.#ttlMs;
  }

  get size(): number {
    return this.#tables.size;
  }

  get isCold(): boolean {
    const { track_table_mutation_cold_start_duration: duration } = this.#params;
    return this.#clock() - this.#coldSince < duration;
  }

  /** Call this when a write is committed. */
  record(database: string, tables: Iterable<string>): void {
    const now = this.#clock();
    for (const table of tables) this.#record(keyOf(database, table), now);
  }

  #record(key: string, now: number): void {
    const previous = this.#tables.get(key);
    if (previous !== undefined) {
      this.#tables.delete(key);
      // Pgpool-II always counts from the first write. Here a new series begins after a pause.
      const series = now - previous.last < this.#ttlMs ? previous.first : now;
      this.#tables.set(key, { first: series, last: now });
      return;
    }
    this.#evict(now);
    this.#tables.set(key, { first: now, last: now });
  }

  #evict(now: number): void {
    for (const [key, { last }] of this.#tables) {
      const expired = now - last >= this.#ttlMs;
      if (!expired && this.#tables.size < this.#sizeMax) return;
      if (!expired) this.#lastEvictedWrite = Math.max(this.#lastEvictedWrite, last);
      this.#tables.delete(key);
    }
  }

  /** Whether a standby may still show the old content of this table. */
  isStale(database: string, table: string): boolean {
    const now = this.#clock();
    const written = this.#tables.get(keyOf(database, table));
    if (written === undefined) return now - this.#lastEvictedWrite < this.#ttlMs;
    if (now - written.last >= this.#ttlMs) return false;
    const { track_table_mutation_max_staleness: cap } = this.#params;
    return cap === 0 || now - written.first < cap;
  }

  /** The view of a session of this database. */
  of(database: string): RecentlyWritten {
    return new DatabaseWrites(this, database);
  }
}

class DatabaseWrites implements RecentlyWritten {
  readonly #all: RecentWrites;
  readonly #database: string;

  constructor(all: RecentWrites, database: string) {
    this.#all = all;
    this.#database = database;
  }

  get isCold(): boolean {
    return this.#all.isCold;
  }

  isStale(table: string): boolean {
    return this.#all.isStale(this.#database, table);
  }
}

/** A NUL cannot occur in a name. */
const keyOf = (database: string, table: string): string => `${database}\0${table}`;
