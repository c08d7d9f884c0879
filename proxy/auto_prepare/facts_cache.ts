/** Caches the results of catalog queries by key. */
import { GenerationalCache } from "../util/generational_cache.ts";
import {
  commonValues,
  type FactsQuery,
  inexactIndexes,
  inexactOperators,
  intervalTypes,
  limitedColumns,
  tableIndexes,
  typedColumns,
  typeNames,
} from "./catalog_facts.ts";
import type { PlanTransaction } from "./plan_transaction.ts";

const ENTRIES_MAX = 1000;

class FactsCache<Value> {
  readonly #query: FactsQuery<Value>;
  readonly #clock: () => number;
  readonly #entries = new GenerationalCache<{ readonly value: Value; readonly expiresAt: number }>({
    countMax: ENTRIES_MAX,
  });

  constructor(query: FactsQuery<Value>, clock: () => number) {
    this.#query = query;
    this.#clock = clock;
  }

  /** Loads the missing keys in one query. Omits those that the server does not find. */
  async get(
    transaction: PlanTransaction,
    keys: readonly string[],
  ): Promise<ReadonlyMap<string, Value>> {
    const now = this.#clock();
    const values = new Map<string, Value>();
    const missing = new Set<string>();
    for (const key of keys) {
      const entry = this.#entries.get(key);
      if (entry !== undefined && now < entry.expiresAt) values.set(key, entry.value);
      else missing.add(key);
    }
    if (missing.size === 0) return values;
    const rows = await transaction.queryCatalog(this.#query.sql, JSON.stringify([...missing]));
    for (const [key = "", json = ""] of rows) {
      const value = this.#query.parse(json);
      values.set(key, value);
      this.#entries.set(key, { value, expiresAt: now + this.#query.lifetimeMs });
    }
    return values;
  }
}

export const createFactsCaches = (clock: () => number) => ({
  indexes: new FactsCache(tableIndexes, clock),
  inexactIndexes: new FactsCache(inexactIndexes, clock),
  inexactOperators: new FactsCache(inexactOperators, clock),
  commonValues: new FactsCache(commonValues, clock),
  typeNames: new FactsCache(typeNames, clock),
  columns: new FactsCache(typedColumns, clock),
  limitedColumns: new FactsCache(limitedColumns, clock),
  intervalTypes: new FactsCache(intervalTypes, clock),
});
export type FactsCaches = ReturnType<typeof createFactsCaches>;
