/** Reads the settings that a login trigger or connect_query has made on a new connection. */
import type { ImplicitCode } from "../../client_state/code/implicit_code.ts";
import { type SessionSettings, settingsOf } from "../../client_state/settings/session_settings.ts";
import type { ServerConnection } from "../server_connection.ts";

export type InspectedPools = { readonly implicitCode: ImplicitCode; readonly user: string };

/** `own`: custom settings that are named outside function source. */
export async function readInitialSettings(
  server: ServerConnection,
  { implicitCode, user }: InspectedPools,
  { own, isPrimary }: { readonly own: readonly string[]; readonly isPrimary: boolean },
): Promise<SessionSettings> {
  const cache = implicitCode.functionsOn(server.backend.node);
  const { generation } = cache;
  const inspect = (functions: boolean) =>
    server.inspect({ own, suspected: cache.settings, hidden: false, functions }, user);
  // Custom setting names come from function source, which may have just changed.
  await cache.updateVersion((await inspect(true)).functionsVersion, generation, server);
  implicitCode.summaries.update(cache, isPrimary);
  const { settings, nonTransferable } = await inspect(false);
  // The login must fail if one of them cannot be applied.
  return settingsOf(new Map([...settings.values, ...nonTransferable]));
}
