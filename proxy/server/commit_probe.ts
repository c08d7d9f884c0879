/** Asks a server which of its processes may be waiting for a synchronous standby. */

import { withTimeout } from "../../core/base/timer.ts";
import {
  type CommitReport,
  type CommitState,
  mayBeCommittingSql,
} from "../../core/failover/synchronous/commit_waits.ts";
import type { Backend, BackendDeps } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";

export const PROBE_TIMEOUT_MS = 3000;

/**
 * Returns no row without synchronous standbys. `state` is null if the user may not see the wait
 * event. A commit then waits for no lock, and has usually released its snapshot. Without WAL
 * senders every commit waits, so a snapshot is not evidence enough.
 */
const COMMITS_SQL = `SELECT pid, CASE WHEN state IS NOT NULL THEN 'committing'
    WHEN pg_catalog.pg_blocking_pids(pid) = '{}'
      AND (backend_xmin IS NULL OR NOT EXISTS (SELECT FROM pg_catalog.pg_stat_replication))
      THEN 'probably_committing'
    ELSE 'probably_running' END
  FROM (SELECT WHERE pg_catalog.current_setting('synchronous_standby_names') <> '') AS synchronous
    LEFT JOIN pg_catalog.pg_stat_activity
      ON ${mayBeCommittingSql} OR state IS NULL AND backend_xid IS NOT NULL`;

/** The login's own settings could hide its role's processes, or make a standby reject the query. */
const SETUP_SQL = `SET ROLE NONE; SET search_path = pg_catalog, pg_temp;
  SET default_transaction_isolation = 'read committed'`;

export async function queryCommits(backend: Backend): Promise<CommitReport> {
  const rows = await queryRows(backend, COMMITS_SQL, PROBE_TIMEOUT_MS);
  return {
    isSynchronous: rows.length > 0,
    states: new Map(rows.map(([pid, state]) => [Number(pid), state as CommitState])),
  };
}

/** A second connection with the login of `target`. A role needs no privilege to see its own wait events. */
export class RoleProbe {
  /** The checks that share the connection. */
  userCount = 0;
  readonly #backend: Promise<Backend | undefined>;
  hasFailed = false;
  #query: Promise<CommitReport | undefined> | undefined;

  constructor(deps: BackendDeps, target: Backend) {
    this.#backend = openLike(deps, target).catch(() => undefined);
  }

  /** Undefined if the login or the query fails. */
  query(): Promise<CommitReport | undefined> {
    this.#query ??= this.#backend
      .then((backend) => backend && queryCommits(backend))
      .catch(() => undefined)
      .then((report) => {
        this.#query = undefined;
        this.hasFailed ||= report === undefined;
        return report;
      });
    return this.#query;
  }

  close(): void {
    void this.#backend.then((backend) => backend?.close());
  }
}

async function openLike(deps: BackendDeps, target: Backend): Promise<Backend | undefined> {
  const { address, login } = target;
  if (address === undefined || login === undefined || login.isReplication) return undefined;
  const { hostList: _, ...host } = address;
  const backend = await withTimeout(PROBE_TIMEOUT_MS, (signal) =>
    openBackend(deps, host, login, signal),
  );
  try {
    await queryRows(backend, SETUP_SQL, PROBE_TIMEOUT_MS);
    return backend;
  } catch (error) {
    backend.close();
    throw error;
  }
}
