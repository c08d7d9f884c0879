/** Cancels those of some server processes that wait for a lock and have used no sequence. */
import { inOwnTransaction } from "../../../catalog/catalog_read.ts";
import type { Backend } from "../../../server/backend.ts";
import { queryRows } from "../../../server/backend_query.ts";

const STATEMENT_TIMEOUT_MS = 2000;

/** Other locks, as for extending a relation, are held only briefly. */
const LOCK_TYPES = "'relation', 'tuple', 'transactionid', 'virtualxid', 'object', 'advisory'";

/**
 * Returns the process IDs that were canceled. The processes must belong to the login role of `backend`.
 * This does not use lock_timeout, whose error an exception handler in a trigger could catch.
 */
export async function cancelLockWaits(backend: Backend, pids: number[]): Promise<Set<number>> {
  // CASE fixes the evaluation order. pg_stat_activity would read all wait events before the first signal,
  // which leaves more time for a process to get its lock and commit.
  // Behind another pooler, the IDs do not identify server processes.
  // A rollback does not undo nextval(), which locks its sequence until the transaction ends.
  const sql = `SET LOCAL ROLE NONE;
  SELECT target FROM unnest(ARRAY[${pids}]) AS target
  WHERE CASE WHEN pg_backend_pid() <> ${backend.processId} OR target = ANY (ARRAY(
    SELECT pid FROM pg_locks WHERE pid IN (${pids}) AND granted AND mode = 'RowExclusiveLock'
      AND (SELECT relkind FROM pg_class WHERE oid = relation) = 'S'
  )) THEN false WHEN EXISTS (
    SELECT FROM pg_stat_get_activity(target)
    WHERE wait_event_type = 'Lock' AND wait_event IN (${LOCK_TYPES})
  ) THEN pg_cancel_backend(target) END`;
  const query = inOwnTransaction(sql, STATEMENT_TIMEOUT_MS);
  const rows = await queryRows(backend, query, 2 * STATEMENT_TIMEOUT_MS);
  return new Set(rows.map(([pid]) => Number(pid)));
}
