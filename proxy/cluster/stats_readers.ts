/**
 * Knows which users may see the statistics of all sessions: the members of pg_read_all_stats, which
 * includes pg_monitor. The streaming replication check reads them. In modes without it they are read when
 * they are needed.
 */
import type { NodeId } from "../../core/base/state.ts";
import type { Backend } from "../backend/backend.ts";
import { queryRows } from "../backend/backend_query.ts";

/** Includes indirect members. In PostgreSQL 9.6 the role does not exist, and the result is empty. */
const readersSql = `WITH RECURSIVE reader (id) AS (
  SELECT oid FROM pg_catalog.pg_roles WHERE rolname = 'pg_read_all_stats'
  UNION SELECT member FROM pg_catalog.pg_auth_members JOIN reader ON roleid = id)
  SELECT rolname FROM pg_catalog.pg_roles JOIN reader ON oid = id`;

export async function askStatsReaders(backend: Backend): Promise<ReadonlySet<string>> {
  const rows = await queryRows(backend, readersSql);
  return new Set(rows.map(([name]) => name ?? ""));
}

export type StatsReaderPorts = {
  /** The node to ask; undefined when there is none. */
  readonly whomToAsk: () => NodeId | undefined;
  readonly ask: (node: NodeId) => Promise<ReadonlySet<string>>;
  readonly clock: () => number;
};

/** How long an answer is valid, in milliseconds. */
const FRESH_MS = 15_000;

export class StatsReaders {
  readonly #ports: StatsReaderPorts;
  #users: ReadonlySet<string> = new Set();
  #askedAt = Number.NEGATIVE_INFINITY;

  constructor(ports: StatsReaderPorts) {
    this.#ports = ports;
  }

  learn(users: ReadonlySet<string>): void {
    this.#users = users;
    this.#askedAt = this.#ports.clock();
  }

  /** Whether the user was a member at the last query. */
  includes(user: string): boolean {
    if (this.#ports.clock() - this.#askedAt > FRESH_MS) void this.refresh();
    return this.#users.has(user);
  }

  /** Reads the members again. Never rejects: without an answer nothing changes. */
  async refresh(): Promise<void> {
    const { whomToAsk, ask, clock } = this.#ports;
    const node = whomToAsk();
    if (node === undefined) return;
    this.#askedAt = clock();
    try {
      this.learn(await ask(node));
    } catch {
      // The health checks report servers that do not answer.
    }
  }
}
