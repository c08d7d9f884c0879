/** Finds out which server a new connection has reached. */
import type { ServerIdentity } from "../../core/cluster/endpoint.ts";
import { serverIdSql } from "../../core/cluster/timeline.ts";
import { rowOf } from "../pool/kept_access.ts";
import type { Backend } from "./backend.ts";

/** Needs no privilege. */
const IDENTITY_SQL = `SELECT pg_catalog.pg_backend_pid(), pg_catalog.pg_is_in_recovery(), ${serverIdSql}`;

/** Sets `backend.serverId`. Undefined on a Unix socket, which cannot move, and if the query fails. */
export async function identifyServer(
  backend: Backend,
  startedAt: number,
): Promise<ServerIdentity | undefined> {
  const { peer } = backend.conn;
  const [pid, inRecovery, id] = (await rowOf(backend, IDENTITY_SQL)) ?? [];
  backend.identify(id);
  if (id === undefined || peer.kind !== "tcp") return undefined;
  // Another pid means a pooler in between, whose connections are not tied to one server.
  if (Number(pid) !== backend.processId) return undefined;
  return { id, inRecovery: inRecovery === "t", address: peer.host, startedAt };
}
