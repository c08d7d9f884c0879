/** Finds out which server a new connection has reached. */

import type { Lineage, ServerIdentity } from "../../core/base/state.ts";
import {
  primaryTimelineSql,
  serverIdSql,
  systemIdentifierSql,
} from "../../core/failover/servers/timeline.ts";
import type { Backend } from "./backend.ts";
import { queryRow, queryRows } from "./backend_query.ts";

/** Needs no privilege. */
const IDENTITY_SQL = `SELECT pg_catalog.pg_backend_pid(), pg_catalog.pg_is_in_recovery(), ${serverIdSql}`;

/** Sets `backend.serverId`. Undefined on a Unix socket, which cannot move, and if the query fails. */
export async function identifyServer(
  backend: Backend,
  startedAt: number,
): Promise<ServerIdentity | undefined> {
  const { peer } = backend.conn;
  const [pid, inRecovery, id] = (await queryRow(backend, IDENTITY_SQL)) ?? [];
  backend.identify(id);
  if (id === undefined || peer.kind !== "tcp") return undefined;
  // Another pid means a pooler in between, whose connections are not tied to one server.
  if (Number(pid) !== backend.processId) return undefined;
  return { id, inRecovery: inRecovery === "t", address: peer.host, startedAt };
}

/** For a primary. */
const lineageSql = `SELECT ${primaryTimelineSql}, ${systemIdentifierSql}`;

export async function lineageOf(backend: Backend, query = queryRows): Promise<Lineage | undefined> {
  const [row] = await query(backend, lineageSql);
  const [timeline, systemIdentifier] = [Number.parseInt(row?.[0] ?? "", 16), row?.[1]];
  return timeline > 0 && systemIdentifier ? { systemIdentifier, timeline } : undefined;
}

/** Undefined if the server does not allow the query. */
export const systemIdentifierOf = async (backend: Backend): Promise<string | undefined> =>
  (await queryRow(backend, `SELECT ${systemIdentifierSql}`))?.[0];
