/**
 * insert_lock serializes INSERTs into a table with a sequence, so that they run in the same order
 * on all nodes.
 *
 * Before replicating an INSERT in a transaction, a session calls `insertLockOf` and runs the steps
 * of `takeInsertLock`. Each step is a statement for some nodes and returns a row count. An error
 * aborts the steps and is sent to the client.
 */

import { literal } from "../syntax/quoting.ts";
import { sqlFor, type TableColumns } from "./table_columns.ts";

export type InsertLock = Pick<TableColumns, "needsEscapes"> & {
  /** `table` locks the whole table for other writers, and `row` its row in pgpool_catalog.insert_lock. */
  readonly kind: "table" | "row";
  readonly table: string;
};

/** `main` is the main node, which runs the statement first; `others` run it at the same time afterwards. */
type LockStep = { readonly on: "main" | "others"; readonly sql: string };

/**
 * Chooses the lock for an INSERT into this table. `text` is the client's statement, `trimmed` the value of
 * ignore_leading_white_space, `enabled` that of insert_lock.
 */
export function insertLockOf(options: {
  readonly text: string;
  readonly trimmed: boolean;
  readonly enabled: boolean;
  readonly table: TableColumns;
}): InsertLock | undefined {
  const { text, table } = options;
  const named = { table: table.qualified, needsEscapes: table.needsEscapes };
  const start = options.trimmed ? text.trimStart() : text;
  if (/^\/\*NO INSERT LOCK\*\//i.test(start)) return undefined;
  if (/^\/\*INSERT LOCK\*\//i.test(start)) return { kind: "table", ...named };
  if (!options.enabled || !table.serial) return undefined;
  return { kind: table.hasLockTable ? "row" : "table", ...named };
}

const LOCK_TABLE = "pgpool_catalog.insert_lock";

export const regclassOf = (lock: InsertLock): string =>
  `pg_catalog.to_regclass(${sqlFor(lock, literal(lock.table))})`;

const tableLock = (lock: InsertLock): string =>
  `LOCK TABLE ${sqlFor(lock, lock.table)} IN SHARE ROW EXCLUSIVE MODE`;

/**
 * Yields the locking steps; each receives the lowest row count of its nodes. A missing row is
 * inserted first, and concurrent inserters wait for each other (Pgpool-II needs a row 0 for that).
 * The main node decides the order. Locks on the other nodes block direct connections and remain
 * after the main node's transaction ends.
 */
export function* takeInsertLock(lock: InsertLock): Generator<LockStep, void, number> {
  if (lock.kind === "row") {
    if ((yield* lockRow("main", lock)) && (yield* lockRow("others", lock))) return;
  }
  yield { on: "main", sql: tableLock(lock) };
  yield { on: "others", sql: tableLock(lock) };
}

/**
 * Returns false when the row is missing again because another session deletes it. Then the whole table is
 * locked.
 */
function* lockRow(on: LockStep["on"], lock: InsertLock): Generator<LockStep, boolean, number> {
  const oid = `${regclassOf(lock)}::pg_catalog.oid`;
  const found = `SELECT 1 FROM ${LOCK_TABLE} WHERE reloid OPERATOR(pg_catalog.=) ${oid} FOR UPDATE`;
  if ((yield { on, sql: found }) > 0) return true;
  yield { on, sql: `INSERT INTO ${LOCK_TABLE} VALUES (${oid}) ON CONFLICT DO NOTHING` };
  return (yield { on, sql: found }) > 0;
}
