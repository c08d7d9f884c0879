/** Reads the settings that a login trigger or connect_query has made on a new connection. */
import type { ImplicitCode } from "../../client_state/code/implicit_code.ts";
import { inspectClient } from "../../client_state/inspection/full_inspection.ts";
import { type SessionSettings, settingsOf } from "../../client_state/settings/session_settings.ts";
import type { ServerConnection } from "../server_connection.ts";

export type InspectedPools = { readonly implicitCode: ImplicitCode; readonly user: string };

/** `own`: custom settings that are named outside function source. */
export async function readInitialSettings(
  server: ServerConnection,
  pools: InspectedPools,
  own: readonly string[],
): Promise<SessionSettings> {
  // Custom setting names come from function source, which may have just changed.
  pools.implicitCode.catalog.sourceOn(server.backend.node).requestCheck();
  const client = { own: new Set(own), assignments: undefined };
  const { settings, nonTransferable } = await inspectClient(server.state, pools, client);
  // The login must fail if one of them cannot be applied.
  return settingsOf(new Map([...settings.values, ...nonTransferable]));
}
