/**
 * Caches the members of pg_read_all_stats (including pg_monitor), who may see all sessions'
 * statistics. The streaming replication check refreshes the cache; other modes refresh it on
 * demand.
 */
import type { NodeId } from "../../../core/base/state.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRows } from "../../server/backend_query.ts";

/** Includes indirect members. In PostgreSQL 9.6 the role does not exist, and the result is empty. */
const readersSql = `WITH RECURSIVE reader (id) AS (
  SELECT oid FROM pg_catalog.pg_roles WHERE rolname = 'pg_read_all_stats'
  UNION SELECT member FROM pg_catalog.pg_auth_members JOIN reader ON roleid = id)
  SELECT rolname FROM pg_catalog.pg_roles JOIN reader ON oid = id`;

export async function queryStatsReaders(
  backend: Backend,
  query = queryRows,
): Promise<ReadonlySet<string>> {
  const rows = await query(backend, readersSql);
  return new Set(rows.map(([name]) => name ?? ""));
}

export type StatsReaderPorts = {
  /** The node to query, if any. */
  readonly targetNode: () => NodeId | undefined;
  readonly query: (node: NodeId) => Promise<ReadonlySet<string>>;
  readonly clock: () => number;
};

const CACHE_TTL_MS = 15_000;

export class StatsReaders {
  readonly #ports: StatsReaderPorts;
  #users: ReadonlySet<string> = new Set();
  #refreshedAt = Number.NEGATIVE_INFINITY;

  constructor(ports: StatsReaderPorts) {
    this.#ports = ports;
  }

  set(users: ReadonlySet<string>): void {
    this.#users = users;
    this.#refreshedAt = this.#ports.clock();
  }

  /** Whether the user was a member at the last query. */
  includes(user: string): boolean {
    if (this.#ports.clock() - this.#refreshedAt > CACHE_TTL_MS) void this.refresh();
    return this.#users.has(user);
  }

  /** Never rejects: on failure the cache is unchanged. */
  async refresh(): Promise<void> {
    const { targetNode, query, clock } = this.#ports;
    const node = targetNode();
    if (node === undefined) return;
    this.#refreshedAt = clock();
    try {
      this.set(await query(node));
    } catch {
      // Health checks report unreachable servers.
    }
  }
}
