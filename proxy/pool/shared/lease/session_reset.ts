/** Returns a session-mode client's connection to its shared pool. */
import type { Log } from "../../../../core/base/ports.ts";
import type { Config } from "../../../../core/config/schema.ts";
import { reasonOf } from "../../../server/connection.ts";
import { resetQueriesOf } from "../../../server/reset_queries.ts";
import type { ServerConnection } from "../connections/server_connection.ts";
import type { ServerPool } from "../server_pool.ts";

const DISCARD_ALL = /^\s*discard\s+all\s*$/i;

/** Always ends with DISCARD ALL, since the pool must know the connection's state. Never rejects. */
export async function resetAndRelease(
  server: ServerConnection,
  pool: ServerPool,
  config: Config,
  log: Log,
): Promise<void> {
  const { backend } = server;
  try {
    for (const sql of resetQueriesOf(config, false).statements)
      if (!DISCARD_ALL.test(sql)) await server.state.run([sql]);
    await server.state.discardAll();
    if (backend.hasUserChanged) server.markOutdated();
  } catch (error) {
    const message = `could not reset a connection to DB node ${backend.node}`;
    log.write("LOG", message, { detail: reasonOf(error) });
    server.markOutdated();
  }
  pool.release(server);
}
