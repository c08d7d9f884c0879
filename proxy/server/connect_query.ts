/** Runs a pool's connect_query on a new server connection. */
import { BackendRefused } from "../../core/auth/client.ts";
import { NotAccepting } from "../../core/base/errors.ts";
import type { Log } from "../../core/base/ports.ts";
import type { PoolSettings } from "../../core/config/pools/resolve.ts";
import type { Backend } from "./backend.ts";
import { queryRows } from "./backend_query.ts";
import { reasonOf } from "./connection.ts";

const TIMEOUT_MS = 15_000;

/**
 * Returns false after an SQL error, which is only logged, as in PgBouncer. If this rejects, the
 * caller must close the connection.
 */
export async function runConnectQuery(
  backend: Backend,
  { name, connectQuery }: PoolSettings,
  log: Log,
): Promise<boolean> {
  let hasSucceeded = true;
  // A client must not inherit an open or failed transaction block.
  const mayBegin = /\b(begin|start)\b/i.test(connectQuery);
  for (const sql of mayBegin ? [connectQuery, "COMMIT"] : [connectQuery]) {
    await queryRows(backend, sql, TIMEOUT_MS).catch((error: unknown) => {
      const message = `connect_query of database "${name}" failed on DB node ${backend.node}`;
      const detail = reasonOf(error);
      if (!(error instanceof BackendRefused)) throw new NotAccepting(message, { detail });
      log.write("WARNING", message, { detail });
      hasSucceeded = false;
    });
  }
  return hasSucceeded;
}
