/**
 * A `login` event trigger may reject a client or change its role and settings. If the database has
 * one, each login opens a connection to the primary, and the resulting settings follow the client
 * to pooled connections.
 */
import type { ImplicitCode } from "./code/implicit_code.ts";
import type { ServerConnection } from "./server_connection.ts";
import { type SessionSettings, settingsOf } from "./session_settings.ts";

type Pools = { readonly implicitCode: ImplicitCode; readonly user: string };

/** Returns the trigger's settings from a new primary connection, and resets them there. */
export async function takeTriggerSettings(
  server: ServerConnection,
  { implicitCode, user }: Pools,
): Promise<SessionSettings> {
  const cache = implicitCode.functionsOn(server.backend.node);
  const { generation } = cache;
  const inspect = (functions: boolean) =>
    server.inspect({ own: [], suspected: cache.settings, hidden: false, functions }, user);
  // Custom setting names come from function source, which may have just changed.
  await cache.updateVersion((await inspect(true)).functionsVersion, generation, server);
  implicitCode.summaries.update(cache, true);
  const { settings, nonTransferable } = await inspect(false);
  await server.discardAll();
  // The login must fail if one of them cannot be applied.
  return settingsOf(new Map([...settings.values, ...nonTransferable]));
}

/** Clears the trigger's session state on a connection opened for the pool. Closes it on failure. */
export async function undoTrigger(server: ServerConnection): Promise<void> {
  if (server.loginInfo?.hasLoginTrigger !== true) return;
  try {
    await server.discardAll();
  } catch (error) {
    server.backend.close();
    throw error;
  }
}
