/**
 * With synchronous_mode, servers must send warnings: nothing else reveals that a commit's wait for
 * a standby was canceled.
 */
import type { PoolServer } from "../../core/config/pools/resolve.ts";
import type { Config } from "../../core/config/schema.ts";
import { hidesWarnings, MESSAGE_LEVEL } from "../../core/sql/syntax/message_level.ts";
import type { Backend, BackendLogin } from "./backend.ts";
import { queryRows } from "./backend_query.ts";

const QUERY_TIMEOUT_MS = 10_000;

/** `server` is a standalone server, which has no failover. Nor does a single node. */
export const needsWarnings = (config: Config, server: PoolServer | undefined): boolean =>
  config.synchronous_mode !== "off" && server === undefined && config.backends.length > 1;

/**
 * Logs in again if the default of the role, database or server hides warnings. Unlike SET, a
 * startup parameter survives RESET ALL.
 */
export async function openWithWarnings(
  open: (login: BackendLogin) => Promise<Backend>,
  login: BackendLogin,
  signal: AbortSignal,
): Promise<Backend> {
  const backend = await open(login);
  const close = () => backend.close();
  signal.addEventListener("abort", close);
  try {
    const [row] = await queryRows(backend, `SHOW ${MESSAGE_LEVEL}`, QUERY_TIMEOUT_MS);
    if (!hidesWarnings(row?.[0])) return backend;
  } catch (error) {
    close();
    signal.throwIfAborted();
    throw error;
  } finally {
    signal.removeEventListener("abort", close);
  }
  // The first connection must not count toward a connection limit.
  await new Promise<void>((resolve) => {
    const timer = setTimeout(resolve, QUERY_TIMEOUT_MS);
    backend.terminate(() => {
      clearTimeout(timer);
      resolve();
    });
  });
  close();
  return await open({ ...login, startup: withWarningParameter(login.startup) });
}

/** The last value of a parameter takes precedence, also over `options`. */
function withWarningParameter(startup: Uint8Array): Uint8Array {
  const parameter = Buffer.from(`${MESSAGE_LEVEL}\0warning\0\0`);
  const packet = Buffer.concat([startup.subarray(0, -1), parameter]);
  packet.writeInt32BE(packet.length, 0);
  return packet;
}
