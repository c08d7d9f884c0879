/**
 * A `login` event trigger may reject a client or change its role and settings. If the database has
 * one, each login opens a connection to the primary, and the resulting settings follow the client
 * to pooled connections.
 */

import type { ServerConnection } from "../connections/server_connection.ts";

/** Clears the trigger's session state on a connection opened for the pool. Closes it on failure. */
export async function undoTrigger(server: ServerConnection): Promise<void> {
  if (server.loginInfo?.hasLoginTrigger !== true) return;
  try {
    await server.state.discardAll();
  } catch (error) {
    server.backend.close();
    throw error;
  }
}
