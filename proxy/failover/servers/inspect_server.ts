/** Queries what a reload must know about a server before writes move to or from it. */

import type { NodeId } from "../../../core/base/state.ts";
import type { Login, ServerFacts, ServerReport } from "../../../core/config/move_rules.ts";
import { serverIdSql } from "../../../core/failover/servers/timeline.ts";
import type { Backend } from "../../server/backend.ts";
import { queryRow, queryRows } from "../../server/backend_query.ts";
import {
  classifyFailure,
  type InternalLogin,
  type ProbeDeps,
  reasonOf,
  withBackend,
} from "../../server/connection.ts";
import { lineageOf } from "../../server/server_identity.ts";
import { isInRecovery, srCheckLogin } from "../health/probes.ts";

const TIMEOUT_MS = 10_000;
/** Providers ban an address after many failed logins. */
const MAX_LOGINS = 4;

/** A single server needs no monitoring user, so the logins of `clients` are tried too. */
export async function inspectServer(
  deps: ProbeDeps,
  node: NodeId,
  clients: readonly Login[],
): Promise<ServerReport> {
  const limit = { timeoutMs: TIMEOUT_MS, signal: new AbortController().signal };
  const reasons: string[] = [];
  for (const login of loginsOf(deps, node, clients)) {
    try {
      return { kind: "queried", ...(await withBackend(deps, node, login, limit, queryFacts)) };
    } catch (error) {
      const kind = classifyFailure(error);
      if (kind === "refused" || kind === "failing")
        return { kind: "unreachable", reason: reasonOf(error) };
      reasons.push(reasonOf(error));
    }
  }
  return { kind: "rejected", reason: reasons.join("; ") };
}

function loginsOf(deps: ProbeDeps, node: NodeId, clients: readonly Login[]): InternalLogin[] {
  const config = deps.config();
  const srCheck = srCheckLogin(config);
  const backend = config.backends[node];
  const healthCheck = {
    ...srCheck,
    user: backend?.health_check_user ?? "",
    password: backend?.health_check_password ?? "",
    database: backend?.health_check_database || "postgres",
    parameter: "health_check_user",
  };
  const configured = [srCheck, healthCheck].filter(({ user }) => user !== "");
  const borrowed = clients.map((client) => ({ ...srCheck, ...client, password: "" }));
  const all = [...configured, ...borrowed];
  const distinct = all.filter(
    (one, at) =>
      at === all.findIndex(({ user, database }) => user === one.user && database === one.database),
  );
  // Without any user, a login still shows whether the server is running.
  return distinct.length > 0 ? distinct.slice(0, MAX_LOGINS) : [{ ...srCheck, user: "pgpool" }];
}

async function queryFacts(backend: Backend): Promise<ServerFacts> {
  const names = async (sql: string) =>
    new Set((await queryRows(backend, sql)).map(([name]) => name ?? ""));
  const inRecovery = await isInRecovery(backend);
  return {
    serverId: (await queryRow(backend, `SELECT ${serverIdSql}`))?.[0],
    inRecovery,
    // Some managed services do not allow this query.
    lineage: inRecovery ? undefined : await lineageOf(backend).catch(() => undefined),
    catalog: {
      databases: await names("SELECT datname FROM pg_catalog.pg_database WHERE datallowconn"),
      roles: await names("SELECT rolname FROM pg_catalog.pg_roles WHERE rolcanlogin"),
    },
  };
}
