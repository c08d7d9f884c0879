/** Checks a pooled connection before reuse: a NAT gateway or load balancer may have dropped it silently. */

import type { Log } from "../../core/base/ports.ts";
import type { Config } from "../../core/config/schema.ts";
import type { Backend } from "./backend.ts";
import { queryRows } from "./backend_query.ts";
import { reasonOf } from "./connection.ts";

/** Short, because a client is waiting and a false alarm only costs a reconnect. */
const TIMEOUT_MS = 3000;

/** Runs server_check_query. If the result is false, the caller must close the connection. */
export async function checkIdle(backend: Backend, config: Config, log: Log): Promise<boolean> {
  try {
    await queryRows(backend, config.server_check_query, TIMEOUT_MS);
    return !backend.closed;
  } catch (error) {
    const message = `idle connection to DB node ${backend.node} failed its check, reconnecting`;
    log.write("LOG", message, { detail: reasonOf(error) });
    return false;
  }
}
