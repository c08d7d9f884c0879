/**
 * Opens a dedicated connection for a login. The pool may have used up the server's connection
 * limit, so on too_many_connections the login replaces a pooled connection, if that makes room.
 * Without one, it retries while other processes release their idle connections.
 */
import { setTimeout as sleep } from "node:timers/promises";
import { clampDelay } from "../../../../core/base/timer.ts";
import { terminateAndAwaitExit } from "../../../server/await_exit.ts";
import { queryRow } from "../../../server/backend_query.ts";
import { isTooManyConnections } from "../../../server/login_refused.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { ServerPool } from "../server_pool.ts";

/** Measured from the start of the login. */
const REPLACE_TIMEOUT_MS = 5000;
/** For a login that spent that time waiting for other logins. */
const MIN_REPLACE_TIMEOUT_MS = 200;
/** Doubles with each retry, up to the maximum. */
const RETRY_MS = 100;
const RETRY_MAX_MS = 1000;

type ReplaceOptions = {
  readonly pool: ServerPool;
  /** Login start, as a `performance.now()` timestamp. */
  readonly startedAt: number;
  /** Acquires a pooled connection. Undefined if the login must not wait. */
  readonly lease: (timeout: AbortSignal) => Promise<ServerConnection> | undefined;
  shouldRetry(): boolean;
};

/**
 * If the new connection replaces a pooled one, it joins the pool and the caller must release it.
 */
export async function openOrReplace(
  open: () => Promise<ServerConnection>,
  { pool, startedAt, lease, shouldRetry }: ReplaceOptions,
): Promise<ServerConnection> {
  let timeout: AbortSignal | undefined;
  let replaced: ServerConnection | undefined;
  for (let retryMs = RETRY_MS; ; retryMs = Math.min(2 * retryMs, RETRY_MAX_MS)) {
    try {
      const server = await open();
      if (replaced !== undefined) pool.growth.replace(replaced, server);
      return server;
    } catch (error) {
      if (replaced !== undefined) pool.closer.drop(replaced);
      if (!isTooManyConnections(error)) throw error;
      const remainingMs = Math.ceil(startedAt + REPLACE_TIMEOUT_MS - performance.now());
      timeout ??= AbortSignal.timeout(clampDelay(Math.max(remainingMs, MIN_REPLACE_TIMEOUT_MS)));
      replaced = await lease(timeout)?.catch(() => undefined);
      if (replaced === undefined) {
        const leftMs = startedAt + REPLACE_TIMEOUT_MS - performance.now();
        if (leftMs <= 0 || !shouldRetry()) throw error;
        await sleep(Math.min(retryMs, leftMs));
        continue;
      }
      if (!(await canMakeRoom(replaced, pool))) {
        pool.release(replaced);
        throw error;
      }
      await terminateAndAwaitExit(replaced.backend);
    }
  }
}

/**
 * Whether the server would accept a login after `server` and the pool's idle connections close.
 * Otherwise connected clients would lose connections that cannot be reopened.
 */
async function canMakeRoom(server: ServerConnection, pool: ServerPool): Promise<boolean> {
  const [accepts] =
    (await queryRow(server.backend, acceptsLoginSql(pool.connections.idleCount + 1))) ?? [];
  // If the query fails, keep at least one connection.
  return accepts === undefined ? pool.connections.size > 1 : accepts === "t";
}

/** PostgreSQL's checks at login, with `closing` fewer connections. */
function acceptsLoginSql(closing: number): string {
  // backend_type is hidden for other roles.
  const remaining = (filter: string) => `(SELECT greatest(count(*) - ${closing}, 0) FROM activity
    WHERE coalesce(backend_type, 'client backend') = 'client backend' AND ${filter})`;
  return `SET LOCAL search_path = pg_catalog, pg_temp; SET LOCAL statement_timeout = 0;
    WITH activity AS (SELECT pid, usesysid, datid, backend_type FROM pg_stat_get_activity(NULL))
    SELECT rolcanlogin AND datallowconn AND (rolsuper OR
             has_database_privilege(r.oid, d.oid, 'CONNECT')
             AND (rolconnlimit < 0 OR ${remaining("usesysid = r.oid")} < rolconnlimit)
             AND (datconnlimit < 0 OR ${remaining("usesysid IS NOT NULL AND datid = d.oid")} < datconnlimit)
             AND ${remaining("usesysid IS NOT NULL AND datid IS NOT NULL")}
               < current_setting('max_connections')::int - current_setting('superuser_reserved_connections')::int
                 - coalesce(current_setting('reserved_connections', true)::int, 0))
      FROM activity own JOIN pg_roles r ON r.oid = own.usesysid JOIN pg_database d ON d.oid = own.datid
     WHERE own.pid = pg_backend_pid()`;
}
