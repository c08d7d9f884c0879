/** The bounded counters of isolation work, per shared pool and cause. */

import { printableLine } from "../../core/base/printable.ts";
import {
  byRecentCost,
  countKey,
  type IsolationCount,
  NO_SOURCE,
  type PoolIsolation,
} from "../../core/reports/isolation/counts.ts";
import type { IsolationCause, IsolationWork } from "../../core/reports/isolation/isolation.ts";
import type { PoolId } from "../../core/reports/view/view.ts";
import { fingerprintOf } from "../../core/sql/syntax/fingerprint.ts";
import { forDisplay } from "../../core/wire/encodings.ts";
import { GenerationalCache } from "../util/generational_cache.ts";

export interface IsolationStats {
  record(work: IsolationWork, cause: IsolationCause | undefined): void;
}

/** Per pool. Further work is counted by its reason alone. */
export const SOURCES_MAX = 40;
export const TEXT_LENGTH_MAX = 200;
/** Per minute. */
const DECAY = 0.9;
const SQL_PREFIX_LENGTH = 1000;
const CACHED_QUERIES_MAX = 500;
const CACHED_SQL_LENGTH_MAX = 8192;

/** Removes the constants from SQL. */
export class MaskedQueries {
  readonly #cache = new GenerationalCache<string>({ countMax: CACHED_QUERIES_MAX });

  of(sql: string): string {
    let query = this.#cache.get(sql);
    if (query !== undefined) return query;
    // The quoting is unverified here, so the text ends at the first string.
    const masked = fingerprintOf(sql.slice(0, SQL_PREFIX_LENGTH), false);
    query = printableLine(masked.query, TEXT_LENGTH_MAX).toWellFormed();
    if (sql.length <= CACHED_SQL_LENGTH_MAX) this.#cache.set(sql, query);
    return query;
  }
}

type Cause = Pick<IsolationCount, "work" | "reason" | "function" | "via" | "query">;
type Counter = Cause & { count: number; recent: number; activeMinutes: number; isActive: boolean };

const hasSource = (cause: Cause): boolean =>
  cause.function !== "" || cause.via !== "" || cause.query !== "";

const displayName = (name: string): string =>
  printableLine(forDisplay(name), TEXT_LENGTH_MAX).toWellFormed();

export class IsolationCounters implements IsolationStats {
  readonly id: PoolId;
  readonly #queries: MaskedQueries;
  readonly #totalTransactions: () => number;
  readonly #counters = new Map<string, Counter>();
  #sourceCount = 0;
  /** The database's transactions as of the last decay. */
  #transactions: { readonly total: number; readonly recent: number };

  constructor(id: PoolId, queries: MaskedQueries, totalTransactions: () => number) {
    this.id = id;
    this.#queries = queries;
    this.#totalTransactions = totalTransactions;
    this.#transactions = { total: totalTransactions(), recent: 0 };
  }

  record(work: IsolationWork, cause: IsolationCause | undefined): void {
    const { reason = "unknown" as const, function: name = "", via = "", sql } = cause ?? {};
    const query = name === "" && sql !== undefined ? this.#queries.of(sql) : "";
    const counter = this.#counterOf({ work, reason, function: name, via, query });
    counter.count++;
    counter.recent++;
    counter.isActive = true;
  }

  /** Called once a minute. Evicts the cheapest sources, to make room for new ones. */
  decay(): void {
    const sources = [...this.#counters.values()].filter(hasSource).sort(byRecentCost);
    for (const source of sources.slice(SOURCES_MAX / 2)) this.#evict(source);
    for (const counter of this.#counters.values()) {
      counter.recent *= DECAY;
      counter.activeMinutes = counter.activeMinutes * DECAY + Number(counter.isActive);
      counter.isActive = false;
    }
    const recent = this.#recentTransactions * DECAY;
    this.#transactions = { total: this.#totalTransactions(), recent };
  }

  view(): PoolIsolation {
    const counts = [...this.#counters.values()].map(({ isActive: _, ...count }) => {
      return { ...count, function: displayName(count.function), via: displayName(count.via) };
    });
    const { database, user } = this.id;
    return { database, user, recentTransactions: this.#recentTransactions, counts };
  }

  get #recentTransactions(): number {
    const { total, recent } = this.#transactions;
    // The total restarts if the database's counters are evicted.
    return recent + Math.max(0, this.#totalTransactions() - total);
  }

  #counterOf(cause: Cause): Counter {
    const key = countKey(cause);
    let counter = this.#counters.get(key);
    if (counter !== undefined) return counter;
    if (hasSource(cause)) {
      if (this.#sourceCount >= SOURCES_MAX) return this.#counterOf({ ...cause, ...NO_SOURCE });
      this.#sourceCount++;
    }
    counter = { ...cause, count: 0, recent: 0, activeMinutes: 0, isActive: false };
    this.#counters.set(key, counter);
    return counter;
  }

  /** Moves the counts to the reason, so that totals never decrease. */
  #evict(source: Counter): void {
    const rest = this.#counterOf({ ...source, ...NO_SOURCE });
    rest.count += source.count;
    rest.recent += source.recent;
    rest.isActive ||= source.isActive;
    this.#counters.delete(countKey(source));
    this.#sourceCount--;
  }
}
