/**
 * A `login` event trigger may reject a client or change its role and settings. If the database has
 * one, each login opens a connection to the primary, and the resulting settings follow the client
 * to pooled connections.
 */
import type { HiddenCode } from "./code/hidden_code.ts";
import type { ServerConnection } from "./server_connection.ts";
import { type SessionSettings, settingsOf } from "./session_settings.ts";

type Pools = { readonly hiddenCode: HiddenCode; readonly user: string };

/** Returns the trigger's settings from a new primary connection, and resets them there. */
export async function takeTriggersSettings(
  server: ServerConnection,
  { hiddenCode, user }: Pools,
): Promise<SessionSettings> {
  const known = hiddenCode.functionsOn(server.backend.node);
  const { generation } = known;
  const ask = (functions: boolean) =>
    server.examine({ own: [], suspected: known.settings, hidden: false, functions }, user);
  // Custom setting names come from function source, which may have just changed.
  await known.learnVersion((await ask(true)).functionsVersion, generation, server);
  hiddenCode.summaries.learn(known, true);
  const { settings, unmovable } = await ask(false);
  await server.discardAll();
  // The login must fail if one of them cannot be applied.
  return settingsOf(new Map([...settings.values, ...unmovable]));
}

/** Clears the trigger's session state on a connection opened for the pool. Closes it on failure. */
export async function undoTrigger(server: ServerConnection): Promise<void> {
  if (server.openedAs?.hasLoginTrigger !== true) return;
  try {
    await server.discardAll();
  } catch (error) {
    server.backend.close();
    throw error;
  }
}
