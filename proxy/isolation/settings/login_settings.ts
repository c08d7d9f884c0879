/** Applies and reads the settings that a client has at login. */
import { BackendRefused } from "../../../core/auth/client.ts";
import { noSettings, type SessionSettings, settingsOf } from "../../server/session_settings.ts";
import type { ConnectionState } from "../connection_state.ts";
import { inspectClient } from "../inspection/full_inspection.ts";
import type { PoolContext } from "../pool_context.ts";

const INVALID_BYTES = "22021";

/** Rejects with the server's error if it refuses a setting. */
export async function applyStartupSettings(
  connection: ConnectionState,
  settings: SessionSettings,
): Promise<void> {
  // A partial value, such as `ISO` for DateStyle, must not inherit the rest from the previous
  // client.
  await connection.applySettings(noSettings);
  await connection.applySettings(settings).catch((error: unknown) => {
    if (!(error instanceof BackendRefused) || error.code !== INVALID_BYTES) throw error;
    return connection.applySettings(settingsOf(withAsciiName(settings.values)));
  });
}

/** Fallback for a database encoding in which the name's UTF-8 bytes are invalid. */
function withAsciiName(settings: ReadonlyMap<string, string>): ReadonlyMap<string, string> {
  const name = settings.get("application_name");
  if (name === undefined) return settings;
  const ascii = name.replace(/\P{ASCII}/gu, (character) =>
    "?".repeat(Buffer.byteLength(character)),
  );
  return new Map(settings).set("application_name", ascii);
}

/**
 * Reads the settings that a login trigger or connect_query has made on a new connection.
 * `own`: custom settings that are named outside function source.
 */
export async function readInitialSettings(
  connection: ConnectionState,
  pool: PoolContext,
  own: readonly string[],
): Promise<SessionSettings> {
  // Custom setting names come from function source, which may have just changed.
  pool.implicitCode.catalog.sourceOn(connection.backend.node).requestCheck();
  const client = { own: new Set(own), assignments: undefined };
  const { settings, nonTransferable } = await inspectClient(connection, pool, client);
  // The login must fail if one of them cannot be applied.
  return settingsOf(new Map([...settings.values, ...nonTransferable]));
}
