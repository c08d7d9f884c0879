/** Reads the settings that a login trigger or connect_query has made on a new connection. */
import { CatalogReader } from "../../client_state/code/catalog_reader.ts";
import type { ImplicitCode } from "../../client_state/code/implicit_code.ts";
import { inspect } from "../../client_state/inspection/full_inspection.ts";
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
  const query = (functions: boolean) =>
    inspect(server.state, { own, suspected: cache.settings, hidden: false, functions }, user);
  // Custom setting names come from function source, which may have just changed.
  await cache.updateVersion(
    (await query(true)).functionsVersion,
    generation,
    new CatalogReader(server.backend),
  );
  implicitCode.summaries.update(cache, isPrimary);
  const { settings, nonTransferable } = await query(false);
  // The login must fail if one of them cannot be applied.
  return settingsOf(new Map([...settings.values, ...nonTransferable]));
}
