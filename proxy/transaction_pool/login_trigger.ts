/**
 * An event trigger on `login` may refuse a client, or give it a role and settings. So where a database has one, pgpool opens
 * a connection to the primary for each log-in, and the client takes the trigger's settings along to the shared connections.
 */
import type { HiddenCode } from "./code/hidden_code.ts";
import type { ServerConnection } from "./server_connection.ts";
import { type SessionSettings, settingsOf } from "./session_settings.ts";

type Pools = { readonly hiddenCode: HiddenCode; readonly user: string };

/** Returns the settings that the trigger has made on this new connection to the primary, and removes them there. */
export async function takeTriggersSettings(
  server: ServerConnection,
  { hiddenCode, user }: Pools,
): Promise<SessionSettings> {
  const known = hiddenCode.functionsOn(server.backend.node);
  const { generation } = known;
  const ask = (functions: boolean) =>
    server.examine({ own: [], suspected: known.settings, hidden: false, functions }, user);
  // Names such as `app.tenant` are found in the code of the functions, which may have changed a moment ago.
  await known.learnVersion((await ask(true)).functionsVersion, generation, server);
  hiddenCode.summaries.learn(known, true);
  const { settings, unmovable } = await ask(false);
  await server.discardAll();
  // The log-in must fail when the client cannot have one of them.
  return settingsOf(new Map([...settings.values, ...unmovable]));
}

/** Undoes what the trigger has left on a connection that was opened for no particular client. Closes it when that fails. */
export async function undoTrigger(server: ServerConnection): Promise<void> {
  if (server.openedAs?.hasLoginTrigger !== true) return;
  try {
    await server.discardAll();
  } catch (error) {
    server.backend.close();
    throw error;
  }
}
