/** Finds the transactions that `pgpool move` waits for, and waits without blocking other sessions. */

import { setTimeout as delay } from "node:timers/promises";
import { MoveFailed } from "./errors.ts";

export type Query = (sql: string) => Promise<string[][]>;

export type Blocker = {
  /** The virtual transaction ID, which a transaction keeps when it is prepared. */
  readonly transaction: string;
  readonly description: string;
};

const POLL_MS = 25;
const NOTICE_AFTER_MS = 1000;

/** `l` is a lock, and `a` its session. A table describes the transaction better than an index does. */
const readHolders = async (query: Query, condition: string): Promise<Blocker[]> => {
  const rows = await query(`SELECT DISTINCT ON (l.virtualtransaction) l.virtualtransaction,
      CASE WHEN l.pid IS NULL THEN 'a prepared transaction' ELSE format('process %s (%s)', l.pid,
        concat_ws(', ', 'user ' || a.usename, COALESCE(NULLIF(a.application_name, ''), a.backend_type))) END,
      COALESCE(' on ' || l.relation::regclass, ''), current_database()
    FROM pg_locks l LEFT JOIN pg_stat_activity a USING (pid) LEFT JOIN pg_class c ON c.oid = l.relation
    WHERE ${condition} ORDER BY l.virtualtransaction, c.relkind = 'r' DESC NULLS LAST`);
  return rows.map(([transaction = "", holder, relation, database]) => ({
    transaction,
    description: `${holder}, which has a lock${relation} in database "${database}"`,
  }));
};

/** The transactions that block the current lock request of process `pid`. */
export const readBlockers = (query: Query, pid: string): Promise<Blocker[]> =>
  readHolders(
    query,
    `COALESCE(l.pid, 0) = ANY (pg_blocking_pids(${pid}))
      AND EXISTS (SELECT FROM pg_locks w WHERE w.pid = ${pid} AND NOT w.granted
        AND (w.locktype, w.database, w.relation) IS NOT DISTINCT FROM (l.locktype, l.database, l.relation))`,
  );

export async function waitsForStandby(query: Query, pid: string): Promise<boolean> {
  const [[event] = []] = await query(`SELECT wait_event FROM pg_stat_activity WHERE pid = ${pid}`);
  return event === "SyncRep";
}

/** The transactions that write or run DDL. Autovacuum yields to a lock request, unless it prevents wraparound. */
export const readWriters = (query: Query): Promise<Blocker[]> =>
  readHolders(
    query,
    `l.database = (SELECT oid FROM pg_database WHERE datname = current_database())
      AND l.locktype IN ('relation', 'object') AND l.mode NOT IN ('AccessShareLock', 'RowShareLock')
      AND (a.backend_type IS DISTINCT FROM 'autovacuum worker'
        OR c.relkind = 'r' AND a.query LIKE '%(to prevent wraparound)')`,
  );

/** Reports a long wait. A timeout or an interruption names the remaining transactions. */
export async function waitForTransactions(
  query: Query,
  blockers: readonly Blocker[],
  print: (line: string) => void,
): Promise<void> {
  let pending = blockers;
  const notice = setTimeout(() => {
    for (const { description } of pending) print(`waiting for ${description}`);
  }, NOTICE_AFTER_MS);
  try {
    while (pending.length > 0) {
      await delay(POLL_MS);
      const open = new Set(
        (await query("SELECT DISTINCT virtualtransaction FROM pg_locks")).flat(),
      );
      pending = pending.filter(({ transaction }) => open.has(transaction));
    }
  } catch (error) {
    const detail = pending.map(({ description }) => `Waited for ${description}.`).join("\n");
    throw new MoveFailed((error as Error).message, { detail, cause: error });
  } finally {
    clearTimeout(notice);
  }
}
