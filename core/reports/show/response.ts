/** Executes admin commands: SHOW pool_nodes and the like, and PGPOOL SHOW, SET and RESET. */

import { PgpoolError } from "../../base/errors.ts";
import type { Config } from "../../config/schema.ts";
import { refuseRelaxing, resetParameter, setParameter } from "../../config/session.ts";
import { isSentToClient } from "../../log/log.ts";
import type { PgpoolCommand } from "../../sql/syntax/pgpool_command.ts";
import { commandComplete, noticeResponse, toErrorResponse } from "../../wire/backend.ts";
import type { AdminView } from "../view/view.ts";
import { showPoolWorkload } from "../view/workload.ts";
import { showPoolHolders } from "./holders.ts";
import { showPoolIsolation, showPoolIsolationCauses } from "./isolation.ts";
import { showPoolLocks } from "./locks.ts";
import { showPoolLoginDelays } from "./login_delays.ts";
import {
  showPoolBackendStats,
  showPoolHealthCheckStats,
  showPoolNodes,
  showPoolRouteStats,
} from "./nodes.ts";
import { pgpoolShow, pgpoolShowAll } from "./pgpool_show.ts";
import { showPoolClients, showPoolServerPools } from "./pooling.ts";
import { showPoolPools, showPoolProcesses } from "./processes.ts";
import { showPoolCache, showPoolCacheStats, showPoolVersion } from "./single_row.ts";
import { showPoolStatements } from "./statements.ts";
import { showPoolStatus } from "./status.ts";
import { encodeTable, type Table } from "./table.ts";

const SHOWS = {
  pool_nodes: showPoolNodes,
  pool_version: showPoolVersion,
  pool_status: showPoolStatus,
  pool_processes: showPoolProcesses,
  pool_pools: showPoolPools,
  pool_cache: showPoolCache,
  pool_health_check_stats: showPoolHealthCheckStats,
  pool_backend_stats: showPoolBackendStats,
  pool_route_stats: showPoolRouteStats,
  pool_cache_stats: showPoolCacheStats,
  pool_clients: showPoolClients,
  pool_server_pools: showPoolServerPools,
  pool_isolation: showPoolIsolation,
  pool_isolation_causes: showPoolIsolationCauses,
  pool_holders: showPoolHolders,
  pool_locks: showPoolLocks,
  pool_login_delays: showPoolLoginDelays,
  pool_statements: (view) => showPoolStatements(view.statements()),
  pool_workload: showPoolWorkload,
} as const satisfies { readonly [name: string]: (view: AdminView) => Table };

export type PoolShowName = keyof typeof SHOWS;

/** Whether pgpool handles `SHOW name` itself. The parser has already lowercased the name. */
export const isPoolShowName = (name: string): name is PoolShowName => Object.hasOwn(SHOWS, name);

export type AdminCommand =
  | { readonly kind: "pool_show"; readonly name: PoolShowName }
  // EXPLAIN ROUTE is excluded because it needs session state.
  | Exclude<PgpoolCommand, { kind: "explain_route" }>;

export type AdminResponse =
  | { readonly kind: "table"; readonly table: Table }
  /** `config` is the session's new configuration. `notice` is subject to client_min_messages. */
  | {
      readonly kind: "done";
      /** The command tag in CommandComplete: SET or RESET. */
      readonly tag: string;
      readonly config: Config;
      readonly notice: string | undefined;
    }
  /** To be logged as FRONTEND_ERROR. */
  | { readonly kind: "error"; readonly error: PgpoolError };

/** Returns an error response for an invalid command instead of throwing. */
export function executeAdmin(
  command: AdminCommand,
  view: AdminView,
  isSuperuser = false,
): AdminResponse {
  try {
    return response(command, view, isSuperuser);
  } catch (error) {
    if (error instanceof PgpoolError) return { kind: "error", error };
    throw error;
  }
}

function response(command: AdminCommand, view: AdminView, isSuperuser: boolean): AdminResponse {
  const { config, base } = view;
  switch (command.kind) {
    case "pool_show":
      return { kind: "table", table: SHOWS[command.name](view) };
    case "show":
      return { kind: "table", table: pgpoolShow(config, command.name) };
    case "show_all":
      return { kind: "table", table: pgpoolShowAll(config) };
    case "set": {
      const changed = setParameter(config, command.name, command.value);
      if (!isSuperuser) refuseRelaxing(changed, base, command.name);
      return done("SET", changed);
    }
    case "set_default":
    case "reset":
      return done("SET", resetParameter(config, base, command.name));
    case "reset_all":
      return done("RESET", base);
    case "cache_delete": {
      const deleted = view.deleteCached(command.query);
      const outcome = deleted ? "query cache deleted." : "query cache does not exist for";
      const query = `query: "${command.query}"`;
      return done("SET", config, `${outcome} ${query}`);
    }
  }
}

const done = (tag: "SET" | "RESET", config: Config, notice?: string): AdminResponse => ({
  kind: "done",
  tag,
  config,
  notice,
});

/** The NoticeResponse, unless client_min_messages suppresses it. */
function noticeOf(response: AdminResponse): Uint8Array | undefined {
  if (response.kind !== "done" || response.notice === undefined) return undefined;
  if (!isSentToClient("NOTICE", response.config.client_min_messages)) return undefined;
  return noticeResponse({ severity: "NOTICE", code: "00000", message: response.notice });
}

/** Encodes all messages except ReadyForQuery, whose status is always `I` here. */
export function encodeAdminResponse(response: AdminResponse): Uint8Array {
  switch (response.kind) {
    case "table":
      return encodeTable(response.table);
    case "error":
      return toErrorResponse(response.error);
    case "done": {
      const complete = commandComplete(response.tag);
      const notice = noticeOf(response);
      return notice === undefined ? complete : Buffer.concat([notice, complete]);
    }
  }
}
