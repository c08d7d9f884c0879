/**
 * Opens the connection of a log-in that no shared connection can serve. The pool may have taken all the room that the
 * server has for its user, so a log-in that is refused for that reason takes the place of a shared connection.
 */
import { clampDelay } from "../../core/base/timer.ts";
import { inTimeOr } from "../util/in_time.ts";
import { isFull } from "./login_refused.ts";
import type { ServerConnection } from "./server_connection.ts";
import type { ServerPool } from "./server_pool.ts";

/** How long a log-in tries to get such a place, in milliseconds. */
const PLACE_WITHIN_MS = 5000;
/** The same for one that has spent that time in waiting for other log-ins. */
const LATE_PLACE_WITHIN_MS = 200;
/** How long a server may take to end a connection, in milliseconds. */
const ENDS_WITHIN_MS = 1000;

type Place = {
  readonly pool: ServerPool;
  /** When the log-in has begun, as a time of `performance.now()`. */
  readonly beganAt: number;
  /** Takes a shared connection in turn. Undefined when the log-in must not wait for one. */
  readonly lease: (patience: AbortSignal) => Promise<ServerConnection> | undefined;
};

/** When a shared connection was closed for it, the new one takes its place in the pool, and the caller must give it back. */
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
