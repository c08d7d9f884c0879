/** Logs a failed login and closes the client connection. */
import { BackendRefused } from "../../../core/auth/client.ts";
import { PgpoolError } from "../../../core/base/errors.ts";
import type { Log } from "../../../core/base/ports.ts";
import { disconnectResponse, withSettingNames } from "../../../core/config/client_errors.ts";
import { asFatal } from "../../../core/wire/backend.ts";
import { ForeignPacket } from "../../../core/wire/frame.ts";
import type { ClientStartup } from "../../auth/startup.ts";
import { internalError } from "../../session/handler/guarded.ts";
import { ChannelClosed, HandshakeFailed } from "../../transport/channel.ts";
import { type Conn, noopHandler } from "../../transport/conn.ts";
import type { LoginServices } from "../engine_services.ts";
import { clientSuffix, logError } from "../tracking/client_log.ts";

/** `startup` is undefined before the startup packet. */
type RefusedClient = { readonly conn: Conn; readonly startup: ClientStartup | undefined };

/** Sends the error unless the client has disconnected or uses another protocol. */
export function rejectClient(
  engine: LoginServices,
  { conn, startup }: RefusedClient,
  error: unknown,
  log: Log,
): void {
  const from = clientSuffix(conn.peer, startup);
  if (error instanceof ChannelClosed) {
    if (error instanceof HandshakeFailed) {
      log.write("LOG", `could not accept SSL connection${from}`, { detail: error.message });
    }
    conn.destroy();
    return;
  }
  logError(log, withSettingNames(error, engine.config), from);
  engine.auth.login.serverPasswords?.invalidate(startup?.user);
  engine.meters.countLoginFailure(sqlstateOf(error));
  conn.handler = noopHandler;
  if (!(error instanceof ForeignPacket))
    conn.send(errorResponseFor(error, engine, { conn, startup }));
  conn.end();
}

function errorResponseFor(
  error: unknown,
  { config }: LoginServices,
  { conn: { peer }, startup }: RefusedClient,
): Uint8Array {
  if (error instanceof BackendRefused) return asFatal(error.response);
  const login = startup && { ...startup, ...(peer.kind !== "unix" && { host: peer.host }) };
  return error instanceof PgpoolError ? disconnectResponse(error, config, login) : internalError;
}

export function sqlstateOf(error: unknown): string {
  if (error instanceof BackendRefused) return error.code ?? "XX000";
  return error instanceof PgpoolError ? error.sqlstate : "XX000";
}
