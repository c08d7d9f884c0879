/** Queries lock waits on separate connections, because the sessions' connections are busy. */
import type { NodeId } from "../../core/base/state.ts";
import { withTimeout } from "../../core/base/timer.ts";
import type { Backend, BackendAddress, BackendDeps, BackendLogin } from "./backend.ts";
import { openBackend } from "./backend_login.ts";
import { queryRows } from "./backend_query.ts";
import type { LockWait } from "./deadlocks.ts";

const QUERY_TIMEOUT_MS = 5000;

/**
 * Needs no privilege. Reads only the first blockers, since a queue of 1,000 processes would yield
 * half a million rows. If those are not deadlocked they finish, and a later search sees the next
 * ones.
 */
const lockWaitsSql = `SELECT pid, pg_catalog.unnest((pg_catalog.pg_blocking_pids(pid))[1:16])
  FROM pg_catalog.pg_locks WHERE NOT granted`;

/**
 * A user can see the waits of its own processes. pg_safe_snapshot_blocking_pids() may miss them
 * after an earlier transaction.
 */
const safeSnapshotWaitsSql = `SELECT pid FROM pg_catalog.pg_stat_activity
  WHERE wait_event OPERATOR(pg_catalog.=) 'SafeSnapshot'`;

export interface NodeAccess {
  readonly backendDeps: BackendDeps;
  addressOf(node: NodeId): BackendAddress;
}

export class LockViews {
  readonly #engine: NodeAccess;
  readonly #login: BackendLogin;
  readonly #backends = new Map<NodeId, Backend>();

  constructor(engine: NodeAccess, login: BackendLogin) {
    this.#engine = engine;
    this.#login = login;
  }

  async waitsOn(nodes: readonly NodeId[]): Promise<LockWait[]> {
    const waits: LockWait[] = [];
    for (const node of nodes) {
      const rows = await queryRows(await this.#backendOf(node), lockWaitsSql, QUERY_TIMEOUT_MS);
      for (const [pid, blocker] of rows)
        waits.push({ node, pid: Number(pid), blocker: Number(blocker) });
    }
    return waits;
  }

  /** The process ids. */
  async safeSnapshotWaitsOn(node: NodeId): Promise<readonly number[]> {
    const backend = await this.#backendOf(node);
    const rows = await queryRows(backend, safeSnapshotWaitsSql, QUERY_TIMEOUT_MS);
    return rows.map(([pid]) => Number(pid));
  }

  async #backendOf(node: NodeId): Promise<Backend> {
    const engine = this.#engine;
    const open = (signal: AbortSignal) =>
      openBackend(engine.backendDeps, engine.addressOf(node), this.#login, signal);
    const backend = this.#backends.get(node) ?? (await withTimeout(QUERY_TIMEOUT_MS, open));
    this.#backends.set(node, backend);
    return backend;
  }

  close(): void {
    for (const backend of this.#backends.values()) backend.close();
  }
}
