/** The part of `pgpool doctor` that reads a server's lock waits. It needs no privileges. */
import { setTimeout } from "node:timers/promises";
import { BackendRefused } from "../../core/auth/client.ts";
import type { Activity, LockWaits } from "../../core/cluster/diagnosis/lock_chains.ts";
import type { Backend } from "../../proxy/backend/backend.ts";
import { queryRows } from "../../proxy/backend/backend_query.ts";

/** A transaction that waits in two samples this far apart is reported. */
const SAMPLE_INTERVAL_MS = 1000;

/**
 * Reads only the first blockers, since a queue of 1,000 processes would yield half a million. Only
 * relations of the current database have names.
 */
const WAITERS_QUERY = `
  SELECT pid, virtualtransaction, array_to_string((pg_blocking_pids(pid))[1:16], ' '),
    CASE WHEN locktype IN ('transactionid', 'tuple') THEN 'a row lock'
      WHEN locktype <> 'relation' THEN concat(mode, ' of type ', locktype)
      WHEN database = (SELECT oid FROM pg_database WHERE datname = current_database())
        THEN concat(mode, ' on ', relation::regclass)
      ELSE concat(mode, ' on the relation with OID ', relation) END
  FROM pg_locks WHERE NOT granted`;

const ACTIVITY_QUERY = `
  SELECT pid, usename, datname, application_name, state, extract(epoch FROM now() - xact_start)::int
  FROM pg_stat_activity`;

const none: LockWaits = { waiters: [], activity: new Map() };

export async function readLockWaits(server: Backend): Promise<LockWaits> {
  try {
    const earlier = new Set((await queryRows(server, WAITERS_QUERY)).map((row) => row[1]));
    if (earlier.size === 0) return none;
    await setTimeout(SAMPLE_INTERVAL_MS);
    const rows = await queryRows(server, WAITERS_QUERY);
    if (!rows.some((row) => earlier.has(row[1]))) return none;
    const waiters = rows.map(([pid, , blockers, lock = ""]) => ({
      pid: Number(pid),
      lock,
      blockers: blockers ? blockers.split(" ").map(Number) : [],
    }));
    return { waiters, activity: await readActivity(server) };
  } catch (error) {
    // Hardened servers revoke these views.
    if (error instanceof BackendRefused) return none;
    throw error;
  }
}

async function readActivity(server: Backend): Promise<ReadonlyMap<number, Activity>> {
  const rows = await queryRows(server, ACTIVITY_QUERY);
  return new Map(
    rows.map(([pid, user = "", database = "", application = "", state, seconds]) => {
      const transactionSeconds = seconds === undefined ? undefined : Number(seconds);
      return [Number(pid), { user, database, application, state, transactionSeconds }];
    }),
  );
}
