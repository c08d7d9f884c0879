/** Counters on the path of a request are stored in typed arrays, and named only when they are read. */
import {
  type CounterTable,
  databaseCounters,
  mapCounters,
} from "../../core/reports/view/counters.ts";

/** The index of each counter in the array of its table. */
export const indexesOf = <Name extends string>(
  table: CounterTable<Name>,
): Readonly<Record<Name, number>> => mapCounters(table, (_, index) => index);

export const TRAFFIC = indexesOf(databaseCounters);

export const newCounters = (table: object): Float64Array =>
  new Float64Array(Object.keys(table).length);

export function add(counters: Float64Array, index: number, amount: number): void {
  counters[index] = (counters[index] as number) + amount;
}

/** Returns the current values by name. */
export const namedCounters = <Name extends string>(
  counters: Float64Array,
  table: CounterTable<Name>,
): Record<Name, number> => mapCounters(table, (_, index) => counters[index] as number);
