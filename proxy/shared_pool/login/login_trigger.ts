/**
 * A `login` event trigger may reject a client or change its role and settings. If the database has
 * one, each login opens a connection to the primary, and the resulting settings follow the client
 * to pooled connections.
 */

import type { SessionSettings } from "../../client_state/settings/session_settings.ts";
import type { ServerConnection } from "../server_connection.ts";
import { type InspectedPools, readInitialSettings } from "./initial_settings.ts";

/** Returns the trigger's settings from a new primary connection, and resets them there. */
export async function takeTriggerSettings(
  server: ServerConnection,
  pools: InspectedPools,
): Promise<SessionSettings> {
  const settings = await readInitialSettings(server, pools, []);
  await server.state.discardAll();
  return settings;
}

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
