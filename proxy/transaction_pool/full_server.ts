/**
 * Opens a dedicated connection for a login. The pool may have used up the server's connection
 * limit, so on too_many_connections the login replaces a pooled connection.
 */
import { clampDelay } from "../../core/base/timer.ts";
import { inTimeOr } from "../util/in_time.ts";
import { isFull } from "./login_refused.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { ServerPool } from "./server_pool.ts";

/** Measured from the start of the login. */
const PLACE_WITHIN_MS = 5000;
/** For a login that spent that time waiting for other logins. */
const LATE_PLACE_WITHIN_MS = 200;
const ENDS_WITHIN_MS = 1000;

type Place = {
  readonly pool: ServerPool;
  /** Login start, as a `performance.now()` timestamp. */
  readonly beganAt: number;
  /** Acquires a pooled connection. Undefined if the login must not wait. */
  readonly lease: (patience: AbortSignal) => Promise<ServerConnection> | undefined;
};

/**
 * If the new connection replaces a pooled one, it joins the pool and the caller must release it.
 */
export async function openInPlace(
  open: () => Promise<ServerConnection>,
  { pool, beganAt, lease }: Place,
): Promise<ServerConnection> {
  let patience: AbortSignal | undefined;
  let replaced: ServerConnection | undefined;
  for (;;) {
    try {
      const server = await open();
      if (replaced !== undefined) pool.replace(replaced, server);
      return server;
    } catch (error) {
      if (replaced !== undefined) pool.drop(replaced);
      if (!isFull(error)) throw error;
      const leftMs = Math.ceil(beganAt + PLACE_WITHIN_MS - performance.now());
      patience ??= AbortSignal.timeout(clampDelay(Math.max(leftMs, LATE_PLACE_WITHIN_MS)));
      replaced = await lease(patience)?.catch(() => undefined);
      if (replaced === undefined) throw error;
      // The server counts a connection until its process has ended.
      const { backend } = replaced;
      await inTimeOr(new Promise((resolve) => backend.leave(resolve)), ENDS_WITHIN_MS, undefined);
    }
  }
}
