/** Upper bounds for the rows of one table scan, for any parameter values. */
import type { Condition } from "./plan_conditions.ts";

export type IndexFacts = {
  readonly name: string;
  readonly method: string;
  readonly isUnique: boolean;
  readonly isPartial: boolean;
  /** Columns and expressions, as `normalizeKey` returns them. */
  readonly keys: readonly string[];
};

/** From pg_stats. */
export type ColumnFacts = {
  readonly name: string;
  readonly nullFraction: number;
  /** Negative for a fraction of the rows; 0 if unknown. */
  readonly distinct: number;
  /** Of the most common value; 0 if none stands out. */
  readonly topFrequency: number;
};

export type TableFacts = {
  /** The current size. */
  readonly pages: number;
  /** relpages and reltuples, as of the last VACUUM or ANALYZE. */
  readonly analyzedPages: number;
  readonly analyzedRows: number;
  readonly indexes: readonly IndexFacts[];
  readonly columns: readonly ColumnFacts[];
};

/** What may be assumed about a table. Infinite counts are unknown. */
export type TableBounds = {
  readonly rows: number;
  readonly indexes: readonly IndexFacts[];
  rowsPerValue(column: string): number;
};

export const UNBOUNDED = Number.POSITIVE_INFINITY;
const ROWS_PER_UNANALYZED_PAGE = 100;
/** Reading a page has a cost even if its rows are dead. */
const ROWS_PER_PAGE_MIN = 10;
/** Statistics are ignored after the table has grown by this factor. */
const GROWTH_MAX = 2;
/** As the planner assumes. The work for a longer array is proportional to the request's size. */
const ARRAY_PARAMETER_LENGTH = 10;

export function tableBounds(table: TableFacts): TableBounds {
  const { pages, analyzedPages, analyzedRows, indexes, columns } = table;
  const isAnalyzed = analyzedPages > 0 && analyzedRows > 0;
  const density = isAnalyzed ? analyzedRows / analyzedPages : 0;
  const rows = pages * density;
  const hasStatistics = isAnalyzed && pages <= GROWTH_MAX * analyzedPages;
  const rowsPerValue = (name: string): number => {
    const column = columns.find((each) => each.name === name);
    if (!hasStatistics || column === undefined || column.distinct === 0) return UNBOUNDED;
    const { distinct, nullFraction, topFrequency } = column;
    const values = Math.max(1, distinct < 0 ? -distinct * rows : distinct);
    // Equality never matches NULL.
    return Math.max(1, Math.round(rows * Math.max(topFrequency, (1 - nullFraction) / values)));
  };
  // The density is too low if the table was nearly empty when it was analyzed.
  const newPages = isAnalyzed ? pages - analyzedPages : pages;
  const newRows = newPages * ROWS_PER_UNANALYZED_PAGE;
  return { rows: Math.max(1, rows, newRows, pages * ROWS_PER_PAGE_MIN), indexes, rowsPerValue };
}

/** The position of the condition's key in the index, or -1. */
function positionIn({ keys }: IndexFacts, { key, uncastKey }: Condition): number {
  return keys.includes(key) ? keys.indexOf(key) : keys.indexOf(uncastKey);
}

const conditionsAt = (index: IndexFacts, position: number, conditions: readonly Condition[]) =>
  conditions.filter((condition) => positionIn(index, condition) === position);

/** The number of values that equality conditions allow for one key. */
function valueCount(conditions: readonly Condition[], arrayLength = UNBOUNDED): number {
  const counts = conditions.map((condition) => {
    if (condition.kind === "equal") return condition.values;
    return condition.kind === "array_parameter" ? arrayLength : UNBOUNDED;
  });
  return Math.min(UNBOUNDED, ...counts);
}

function uniqueRows(index: IndexFacts, conditions: readonly Condition[]): number {
  if (!index.isUnique) return UNBOUNDED;
  return index.keys
    .map((_, position) => conditionsAt(index, position, conditions))
    .reduce((rows, onKey) => rows * valueCount(onKey, ARRAY_PARAMETER_LENGTH), 1);
}

/** Django, for one, adds a second index to a unique column, and the planner may choose that. */
const isUniqueKey = ({ indexes }: TableBounds, key: string): boolean =>
  indexes.some(
    ({ isUnique, isPartial, keys }) =>
      isUnique && !isPartial && keys.length === 1 && keys[0] === key,
  );

/** The entries that an index scan reads. Only conditions on leading keys narrow the scan. */
export function indexRows(
  table: TableBounds,
  index: IndexFacts,
  conditions: readonly Condition[],
): number {
  if (index.method !== "btree" && index.method !== "hash") return table.rows;
  let rows = Math.min(table.rows, uniqueRows(index, conditions));
  let lookups = 1;
  for (const [position, key] of index.keys.entries()) {
    const onKey = conditionsAt(index, position, conditions);
    if (onKey.some(({ kind }) => kind === "null")) continue;
    lookups *= valueCount(onKey);
    rows = Math.min(rows, lookups * (isUniqueKey(table, key) ? 1 : table.rowsPerValue(key)));
  }
  return rows;
}

/** Whether the scan returns every entry that it reads, so that a LIMIT bounds it. */
export function isContiguous(index: IndexFacts, conditions: readonly Condition[]): boolean {
  const isSingleValue = (condition: Condition) =>
    condition.kind === "null" || valueCount([condition]) === 1;
  let fixedKeys = 0;
  while (conditionsAt(index, fixedKeys, conditions).some(isSingleValue)) fixedKeys++;
  const narrowsScan = (condition: Condition) => {
    const position = positionIn(index, condition);
    if (position === fixedKeys) return condition.kind === "range";
    return position >= 0 && position < fixedKeys;
  };
  return index.method === "btree" && conditions.every(narrowsScan);
}

/** The rows that satisfy all conditions, however they are found. */
export function matchingRows(table: TableBounds, conditions: readonly Condition[]): number {
  return Math.min(
    table.rows,
    ...table.indexes.map((index) => (index.isPartial ? UNBOUNDED : uniqueRows(index, conditions))),
    ...conditions.map((each) => valueCount([each]) * table.rowsPerValue(each.uncastKey)),
  );
}
