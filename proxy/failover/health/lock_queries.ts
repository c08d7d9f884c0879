/** Reads a server's lock chains. It needs no privileges, and locks only system catalogs. */
import { BackendRefused } from "../../../core/auth/client.ts";
import type { NodeId } from "../../../core/base/state.ts";
import {
  type Activity,
  type Lock,
  type LockChain,
  type LockReport,
  type LockWaiter,
  lockChainsOf,
} from "../../../core/failover/diagnosis/lock_chains.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";
import { type ProbeDeps, reasonOf, sleep, withBackend } from "../../server/connection.ts";
import { srCheckLogin } from "./probes.ts";

/** A wait is reported if it appears in two samples this far apart. */
const SAMPLE_INTERVAL_MS = 1000;
const NAME_TIMEOUT_MS = 2000;
const PRIMARY_TIMEOUT_MS = 3000;

/**
 * The search path qualifies relation names, and excludes operators that the database owner defined.
 * A standby rejects queries if the default is SERIALIZABLE.
 */
const SETUP_SQL = `SET search_path = pg_catalog, pg_temp; SET statement_timeout = '3s';
  SET default_transaction_isolation = 'read committed'`;

/**
 * Reads only the first blockers, since a queue of 1,000 processes would yield half a million. The
 * first waiter for a row holds a tuple lock, which identifies the table.
 */
const WAITERS_SQL = `
  WITH locks AS (SELECT * FROM pg_locks WHERE NOT granted OR locktype = 'tuple')
  SELECT w.pid, w.virtualtransaction, array_to_string((pg_blocking_pids(w.pid))[1:16], ' '),
    w.mode, w.locktype, coalesce(d.datname, a.datname), coalesce(w.relation, t.relation)
  FROM locks w
    LEFT JOIN locks t ON t.pid = w.pid AND t.granted AND w.locktype = 'transactionid'
    LEFT JOIN pg_database d ON d.oid = w.database
    LEFT JOIN pg_stat_activity a ON a.pid = w.pid
  WHERE NOT w.granted`;

/** backend_type needs privileges, but on a standby only the startup process blocks without a user. */
const ACTIVITY_SQL = `
  SELECT a.pid, usename, datname, application_name, l.virtualxid,
    usesysid IS NULL AND pg_is_in_recovery(), state, extract(epoch FROM now() - xact_start)::int,
    current_setting('synchronous_standby_names') <> '' AND NOT pg_is_in_recovery(),
    wait_event = 'SyncRep'
  FROM pg_stat_activity a
    LEFT JOIN pg_locks l ON l.pid = a.pid AND l.virtualxid = l.virtualtransaction`;

/** The only lock mode that standbys replay. A prepared transaction has no process. */
const EXCLUSIVE_HOLDER_SQL = `
  SELECT coalesce(pid, 0) FROM pg_locks l LEFT JOIN pg_database d ON d.oid = l.database
  WHERE granted AND mode = 'AccessExclusiveLock' AND locktype = 'relation'
    AND relation = $1 AND (datname = $2 OR l.database = 0)`;

const NAME_SQL = "SELECT oid::regclass FROM pg_class WHERE oid = $1";

/** By node, database and OID. Failed lookups are cached too, so that logins are not repeated. */
export type RelationNames = Map<string, Promise<string | undefined>>;

/** Takes a second if any process waits. Changes the settings of `server`. */
export async function readLockReport(
  deps: ProbeDeps,
  server: Backend,
  signal: AbortSignal,
  names: RelationNames = new Map(),
): Promise<LockReport> {
  const withName = async (chain: LockChain): Promise<LockChain> => {
    const { database, relationOid } = chain.lock;
    if (relationOid === undefined) return chain;
    const key = JSON.stringify([server.node, database, relationOid]);
    const name = names.get(key) ?? readName(deps, server, signal, database, relationOid);
    names.set(key, name);
    return { ...chain, lock: { ...chain.lock, relation: await name } };
  };
  try {
    await queryRows(server, SETUP_SQL);
    const earlier = await readWaiters(server);
    if (earlier.length === 0) return { chains: [] };
    await sleep(SAMPLE_INTERVAL_MS, signal);
    const found = lockChainsOf(earlier, await readWaiters(server), await readActivity(server));
    const chains: LockChain[] = [];
    const deadline = performance.now() + NAME_TIMEOUT_MS;
    for (const chain of found)
      chains.push(performance.now() < deadline ? await withName(chain) : chain);
    return { chains };
  } catch (error) {
    // Hardened servers revoke these views.
    if (error instanceof BackendRefused) return { chains: [], error: reasonOf(error) };
    throw error;
  }
}

/** Replaces WAL replay at the head of a standby's chains by the session that holds the lock on the primary. */
export async function traceToPrimary(
  deps: ProbeDeps,
  report: LockReport,
  primary: NodeId | undefined,
  signal: AbortSignal,
): Promise<LockReport> {
  const isReplayed = ({ session }: LockChain) => session?.isRecovery === true;
  if (primary === undefined || !report.chains.some(isReplayed)) return report;
  const trace = async (server: Backend): Promise<LockReport> => {
    await queryRows(server, SETUP_SQL);
    const activity = await readActivity(server);
    const chains: LockChain[] = [];
    for (const chain of report.chains) {
      const pid = isReplayed(chain) ? await readExclusiveHolder(server, chain.lock) : undefined;
      const session = pid === undefined ? undefined : activity.get(pid);
      // After a failover the node may be a standby itself.
      const isFound = pid !== undefined && !session?.isRecovery;
      chains.push(isFound ? { ...chain, pid, session, primary } : chain);
    }
    return { chains };
  };
  const limit = { timeoutMs: PRIMARY_TIMEOUT_MS, signal };
  // The primary's own report has the reason of a failure.
  return await withBackend(deps, primary, srCheckLogin(deps.config()), limit, trace).catch(
    () => report,
  );
}

async function readExclusiveHolder(server: Backend, lock: Lock): Promise<number | undefined> {
  const values = [lock.relationOid ?? "0", lock.database];
  const [row] = await queryRows(server, EXCLUSIVE_HOLDER_SQL, undefined, values);
  return row && Number(row[0]);
}

async function readWaiters(server: Backend): Promise<readonly LockWaiter[]> {
  const rows = await queryRows(server, WAITERS_SQL);
  return rows.map(
    ([pid, transaction = "", blockers, mode = "", type = "", database = "", oid]) => ({
      pid: Number(pid),
      transaction,
      lock: { mode, type, database, relationOid: oid },
      blockers: blockers ? blockers.split(" ").map(Number) : [],
    }),
  );
}

async function readActivity(server: Backend): Promise<ReadonlyMap<number, Activity>> {
  const rows = await queryRows(server, ACTIVITY_SQL);
  return new Map(
    rows.map(([pid, user = "", database = "", application = "", transaction = "", ...rest]) => {
      const [recovery, state, seconds, synchronous, awaits] = rest;
      const transactionSeconds = seconds === undefined ? undefined : Number(seconds);
      const session = { user, database, application, transaction, state, transactionSeconds };
      const commit = { isSynchronous: synchronous === "t", awaitsStandby: awaits === "t" };
      return [Number(pid), { ...session, ...commit, isRecovery: recovery === "t" }];
    }),
  );
}

/** A relation's name is visible only in its own database. */
async function readName(
  deps: ProbeDeps,
  server: Backend,
  signal: AbortSignal,
  database: string,
  oid: string,
): Promise<string | undefined> {
  const read = async (backend: Backend) => {
    // Not in SETUP_SQL: the names of databases and roles may be in another encoding.
    await queryRows(backend, "SET client_encoding = 'UTF8'");
    return (await queryRows(backend, NAME_SQL, undefined, [oid]))[0]?.[0];
  };
  const login = srCheckLogin(deps.config());
  const limit = { timeoutMs: NAME_TIMEOUT_MS, signal };
  try {
    if (database === login.database || database === "") return await read(server);
    return await withBackend(deps, server.node, { ...login, database }, limit, async (other) => {
      await queryRows(other, SETUP_SQL);
      return await read(other);
    });
  } catch {
    return undefined; // the report says so
  }
}
