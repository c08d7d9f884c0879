/** Counters are stored in typed arrays, and named only when SHOW or metrics read them. */
import type { DatabaseTraffic } from "../../core/reports/view/view.ts";

/** Indexes into a database's counter array. */
export const TRAFFIC = {
  queries: 0,
  transactions: 1,
  received: 2,
  sent: 3,
  queryMs: 4,
  transactionMs: 5,
  waitMs: 6,
  assignments: 7,
} as const satisfies Record<keyof DatabaseTraffic, number>;

export const newCounters = (indexes: object): Float64Array =>
  new Float64Array(Object.keys(indexes).length);

export function add(counters: Float64Array, index: number, amount: number): void {
  counters[index] = (counters[index] as number) + amount;
}

/** Returns the current values by name. */
export function namedCounters<Name extends string>(
  counters: Float64Array,
  indexes: Readonly<Record<Name, number>>,
): Record<Name, number> {
  const entries = Object.entries<number>(indexes).map(([name, index]) => [name, counters[index]]);
  return Object.fromEntries(entries);
}
